//! `token create|list|revoke`: manages the tokens with which new nodes join the cluster.

use std::{fmt, time::Duration};

use comfy_table::{Table, presets};
use ppsw_base::units::millis;
use ppsw_control::report::Time;
use ppsw_proto::control::{DropTokenRequest, ListTokensRequest, MakeTokenRequest, TokenInfo};
use serde::Serialize;

use crate::{Failure, address::Admin};

pub(crate) async fn create(
    admin: &mut Admin,
    expires: Duration,
    as_json: bool,
) -> Result<(), Failure> {
    let lifetime_ms = millis(expires);
    let made = admin.make_token(MakeTokenRequest { lifetime_ms }).await?.into_inner();
    let report = Created { id: made.id, token: made.token, expires: Time(made.expires_ms) };
    crate::print(&report, as_json);
    Ok(())
}

pub(crate) async fn list(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let tokens = admin.list_tokens(ListTokensRequest {}).await?.into_inner().tokens;
    crate::print(&Tokens(tokens.iter().map(Token::new).collect()), as_json);
    Ok(())
}

pub(crate) async fn revoke(admin: &mut Admin, id: &str, as_json: bool) -> Result<(), Failure> {
    admin.drop_token(DropTokenRequest { id: id.to_owned() }).await?;
    crate::print(&Revoked { id, revoked: true }, as_json);
    Ok(())
}

#[derive(Serialize)]
struct Created {
    id: String,
    token: String,
    expires: Time,
}

impl fmt::Display for Created {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.token)
    }
}

#[derive(Serialize)]
struct Tokens<'a>(Vec<Token<'a>>);

impl fmt::Display for Tokens<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["id", "created", "expires", "by"]);
        for token in &self.0 {
            let mark = if token.expired { " (expired)" } else { "" };
            table.add_row([
                token.id.to_owned(),
                token.created.to_string(),
                format!("{}{mark}", token.expires),
                token.by.to_owned(),
            ]);
        }
        writeln!(f, "{table}")
    }
}

#[derive(Serialize)]
struct Token<'a> {
    id: &'a str,
    created: Time,
    expires: Time,
    by: &'a str,
    expired: bool,
}

impl<'a> Token<'a> {
    fn new(token: &'a TokenInfo) -> Self {
        Self {
            id: &token.id,
            created: Time(token.created_ms),
            expires: Time(token.expires_ms),
            by: &token.by,
            expired: token.expired,
        }
    }
}

#[derive(Serialize)]
struct Revoked<'a> {
    id: &'a str,
    revoked: bool,
}

impl fmt::Display for Revoked<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "token {}: revoked", self.id)
    }
}

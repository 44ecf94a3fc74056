//! Opens the session that a transport describes, with an access token if it needs one.

use super::{
    connect::Connector,
    session::{OpenLimits, RemoteServer, Session, SessionError},
    tokens::Tokens,
};

/// Like [`Session::open`]. A token that the server refuses is not used again.
pub async fn open(
    connector: &dyn Connector,
    tokens: Option<&Tokens>,
    remote: RemoteServer<'_>,
    name: &str,
    limits: impl Into<OpenLimits>,
) -> Result<Session, SessionError> {
    let mut grant = None;
    if let Some(tokens) = tokens
        && let Some(file) = remote.connection.identity.grant_file()
    {
        let token = tokens.get(file).await;
        let token =
            token.map_err(|error| SessionError::Auth { text: error.to_string(), reply: None })?;
        grant = Some((tokens, file, token));
    }
    let token = grant.as_ref().map(|(.., token)| token.as_str());
    let opened = Session::open(connector, RemoteServer { token, ..remote }, name, limits).await;
    if let Err(SessionError::Auth { .. }) = &opened
        && let Some((tokens, file, token)) = &grant
    {
        tokens.discard(file, token).await;
    }
    opened
}

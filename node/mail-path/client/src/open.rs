//! Opens the session that a transport describes, with an access token if it needs one.

use super::{
    connect::Connector,
    session::{OpenLimits, RemoteServer, Session, SessionError},
    tokens::Tokens,
};

/// Gets an OAuth access token if the login needs one, and calls [`Session::open`]. If
/// authentication fails, the token is discarded, so that it is not used again.
pub async fn open(
    connector: &dyn Connector,
    tokens: Option<&Tokens>,
    remote: RemoteServer<'_>,
    helo_name: &str,
    limits: impl Into<OpenLimits>,
) -> Result<Session, SessionError> {
    // The token is kept with its cache and its grant file, which are needed to discard it.
    let mut token_in_use = None;
    if let Some(tokens) = tokens
        && let Some(grant_file) = remote.connection.identity.grant_file()
    {
        let token = tokens.get(grant_file).await;
        let token =
            token.map_err(|error| SessionError::Auth { text: error.to_string(), reply: None })?;
        token_in_use = Some((tokens, grant_file, token));
    }
    let token = token_in_use.as_ref().map(|(.., token)| token.as_str());
    let opened =
        Session::open(connector, RemoteServer { token, ..remote }, helo_name, limits).await;
    if let Err(SessionError::Auth { .. }) = &opened
        && let Some((tokens, grant_file, token)) = &token_in_use
    {
        tokens.discard(grant_file, token).await;
    }
    opened
}

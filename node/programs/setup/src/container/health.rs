//! `ppswd health`: the check of a container engine, for an image that has no HTTP client.

use std::net::SocketAddr;

use ppsw_sys::{Failure, probe};

/// Checks that the node at the address `http` runs, or with `wants_ready`, that it takes mail.
///
/// Running needs no majority. Otherwise, nodes whose start waits for the health of another one
/// could never start again after all of them have stopped.
///
/// # Errors
/// Why the node does not.
pub async fn health(http: SocketAddr, wants_ready: bool) -> Result<(), Failure> {
    if wants_ready {
        let reasons = probe::not_ready(http).await;
        if !reasons.is_empty() {
            return Err(format!("the node is not ready: {}", reasons.join("; ")).into());
        }
        println!("the node is ready");
        return Ok(());
    }
    match probe::get(http, "/livez").await {
        Ok((200, _)) => println!("the node is running"),
        Ok((status, _)) => return Err(format!("http://{http}/livez has answered {status}").into()),
        Err(error) => {
            return Err(format!("no answer from http://{http}/livez: {error}; read the log").into());
        }
    }
    Ok(())
}

//! Stand-ins for clamd and spamd, which record what they are asked to scan.

use std::{io, sync::Arc};

use ppsw_tests::{
    filters::{EICAR, GTUBE},
    find,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::State;
use crate::transcript::Place;

pub(super) async fn serve_clamd(mut stream: TcpStream, state: Arc<State>) -> io::Result<()> {
    stream.read_exact(&mut [0; b"zINSTREAM\0".len()]).await?;
    let mut content = Vec::new();
    while let length @ 1.. = stream.read_u32().await? {
        (&mut stream).take(length.into()).read_to_end(&mut content).await?;
    }
    let result = if find(&content, EICAR).is_some() { "Eicar-Signature FOUND" } else { "OK" };
    state.record_bytes(Place::Scan, "clamd".to_owned(), content);
    stream.write_all(format!("stream: {result}\0").as_bytes()).await
}

pub(super) async fn serve_spamd(mut stream: TcpStream, state: Arc<State>) -> io::Result<()> {
    let mut request = Vec::new();
    stream.read_to_end(&mut request).await?;
    let result = if find(&request, GTUBE).is_some() { "True ; 15.0" } else { "False ; 0.5" };
    // The length in the request depends on the date.
    let content = find(&request, "\r\n\r\n").map_or(0, |end| end + 4);
    state.record_bytes(Place::Scan, "spamd".to_owned(), request.split_off(content));
    stream.write_all(format!("SPAMD/1.1 0 EX_OK\r\nSpam: {result} / 5.0\r\n\r\n").as_bytes()).await
}

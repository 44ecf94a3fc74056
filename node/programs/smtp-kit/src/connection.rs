//! The client's end of a connection, plain or with TLS. It carries bytes, and knows no SMTP.

use std::{
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    time::Duration,
};

use rustls::{ClientConnection, pki_types::CertificateDer};
use socket2::{Domain, Socket, Type};

use crate::{
    patient,
    tls::{self, ClientIdentity},
};

/// Timeout for a reply: longer than the 60 s that a node may take after the final dot.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum length of a reply line.
const LINE_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    tls: Option<ClientConnection>,
    /// Bytes that have been read, but not used yet.
    input: Vec<u8>,
}

impl Connection {
    /// Uses a connection from which nothing has been read yet.
    pub fn over(stream: TcpStream) -> Self {
        Self { stream, tls: None, input: Vec::new() }
    }

    /// Sets the longest time to wait for input.
    pub fn set_max_wait(&self, max_wait: Duration) -> io::Result<()> {
        self.stream.set_read_timeout(Some(max_wait))
    }

    /// Begins TLS. Shows the certificate `own` if the server asks for one.
    pub fn start_tls(&mut self, own: Option<ClientIdentity>) -> io::Result<()> {
        if self.tls.is_some() {
            return Err(io::Error::other("TLS twice"));
        }
        if !self.input.is_empty() {
            return Err(io::Error::other("the server spoke before the handshake"));
        }
        let mut tls = tls::client(own)?;
        tls.complete_io(&mut self.stream)?;
        self.tls = Some(tls);
        Ok(())
    }

    /// Returns the certificate that the server showed.
    pub fn server_certificate(&self) -> Option<CertificateDer<'static>> {
        self.tls.as_ref()?.peer_certificates()?.first().cloned()
    }

    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.tls {
            Some(tls) => {
                let mut stream = rustls::Stream::new(tls, &mut self.stream);
                stream.write_all(bytes)?;
                stream.flush()
            }
            None => self.stream.write_all(bytes),
        }
    }

    /// Returns the next line with its end.
    pub fn line(&mut self) -> io::Result<String> {
        loop {
            if let Some(end) = self.input.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.input.drain(..=end).collect();
                return Ok(String::from_utf8_lossy(&line).into_owned());
            }
            if self.input.len() > LINE_BYTES_MAX {
                return Err(io::Error::other("the reply line is too long"));
            }
            if self.read()? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Returns what has arrived and is not used yet. Waits if there is nothing. Empty if the server
    /// has closed the connection.
    pub fn rest(&mut self) -> io::Result<&[u8]> {
        if self.input.is_empty() {
            self.read()?;
        }
        Ok(&self.input)
    }

    fn read(&mut self) -> io::Result<usize> {
        let mut chunk = [0; 4096];
        let read = match &mut self.tls {
            Some(tls) => rustls::Stream::new(tls, &mut self.stream).read(&mut chunk),
            None => self.stream.read(&mut chunk),
        };
        let length = read.map_err(|error| match error.kind() {
            // Linux reports the timeout of a socket in this way.
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => error,
        })?;
        self.input.extend_from_slice(&chunk[..length]);
        Ok(length)
    }
}

/// Opens a plain connection from one of our own addresses.
pub fn tcp(source: IpAddr, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    socket.connect_timeout(&address.into(), patient(Duration::from_secs(10)))?;
    socket.set_read_timeout(Some(patient(TIMEOUT)))?;
    socket.set_write_timeout(Some(patient(TIMEOUT)))?;
    socket.set_tcp_nodelay(true)?;
    Ok(socket.into())
}

//! The protocol between a node and the runner, with one connection for each program.
//!
//! 1. The node sends a [`Launch`], and the runner replies with `Ready` or `Refused`.
//! 2. The node sends one byte with the program's three streams attached. That starts the program.
//! 3. The runner replies with `Ended` or `Refused`. If the node closes its side first, the runner
//!    kills the program.
//!
//! Messages are lines of JSON. After an upgrade, the old node talks to the new runner until it is
//! restarted, so the runner must go on understanding all released forms.
//!
//! The runner is a separate systemd service that starts programs outside the node's sandbox.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::process::ExitStatusExt as _,
    },
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, Interest},
    net::UnixStream,
    time::timeout,
};

use super::{Launch, Streams};

/// Longest message. The kernel starts no program with more than 2 MiB of arguments.
const LINE_BYTES_MAX: usize = 4 << 20;

/// How long the runner may need to start, or to kill a program.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// A message from the runner to the node.
#[derive(Debug, Deserialize, Serialize)]
pub enum Reply {
    Ready,
    /// The program has not run, for this reason.
    Refused(String),
    /// The program has ended with this status of wait(2).
    Ended(i32),
}

/// Why the runner will not start a program.
#[derive(Debug, thiserror::Error)]
pub(super) enum PrepareError {
    #[error("{0}")]
    Refused(String),
    #[error("expected the runner to be ready, found {0:?}")]
    UnexpectedReply(Reply),
    #[error(
        "the runner at {} does not answer: {error}; to let this node run programs, run \
         `systemctl enable --now ppswd-runner.socket` on it",
        socket.display()
    )]
    Unreachable { socket: PathBuf, error: io::Error },
}

/// Either side of a connection.
pub struct Connection {
    stream: UnixStream,
    /// The beginning of the next message.
    received: Vec<u8>,
}

impl Connection {
    pub const fn new(stream: UnixStream) -> Self {
        Self { stream, received: Vec::new() }
    }

    /// Connects to the runner, and waits until it is ready to start the program.
    pub(super) async fn prepare(socket: &Path, launch: &Launch) -> Result<Self, PrepareError> {
        let exchange = async {
            let mut connection = Self::new(UnixStream::connect(socket).await?);
            connection.send(launch).await?;
            let reply = connection.receive().await?;
            Ok((connection, reply))
        };
        let answer: io::Result<_> =
            timeout(REPLY_TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        match answer {
            Ok((connection, Reply::Ready)) => Ok(connection),
            Ok((_, Reply::Refused(why))) => Err(PrepareError::Refused(why)),
            Ok((_, reply)) => Err(PrepareError::UnexpectedReply(reply)),
            Err(error) => Err(PrepareError::Unreachable { socket: socket.to_owned(), error }),
        }
    }

    /// Starts the program by passing its streams to the runner (`SCM_RIGHTS`, see unix(7)).
    pub(super) async fn start(&self, streams: &Streams) -> io::Result<()> {
        self.stream.async_io(Interest::WRITABLE, || self.try_send_streams(streams)).await
    }

    fn try_send_streams(&self, streams: &Streams) -> io::Result<()> {
        let descriptors = streams.each_ref().map(OwnedFd::as_fd);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut attached = SendAncillaryBuffer::new(&mut space);
        attached.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(&self.stream, &[IoSlice::new(b"\n")], &mut attached, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        match self.receive().await {
            Ok(Reply::Ended(status)) => Ok(ExitStatus::from_raw(status)),
            Ok(Reply::Refused(why)) => Err(io::Error::other(why)),
            Ok(Reply::Ready) => Err(io::Error::other("the runner has sent no exit status")),
            Err(error) => Err(io::Error::other(format!("the runner has failed: {error}"))),
        }
    }

    /// Closes the sending side, which makes the runner kill the program, and waits for its status.
    pub(super) async fn kill(&mut self) -> io::Result<ExitStatus> {
        self.stream.shutdown().await?;
        timeout(REPLY_TIMEOUT, self.wait()).await?
    }

    pub async fn send(&mut self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.stream.write_all(&line).await
    }

    /// Reads a message. This can be cancelled and called again. The two sides take turns, so
    /// nothing follows the line.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        while !self.received.ends_with(b"\n") {
            if self.received.len() > LINE_BYTES_MAX {
                return Err(io::Error::other(format!("expected at most {LINE_BYTES_MAX} bytes")));
            }
            if self.stream.read_buf(&mut self.received).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(serde_json::from_slice(&std::mem::take(&mut self.received))?)
    }

    /// Waits for the streams. Returns `None` if the node has decided not to start the program.
    pub async fn streams(&self) -> io::Result<Option<Streams>> {
        self.stream.async_io(Interest::READABLE, || self.try_receive_streams()).await
    }

    fn try_receive_streams(&self) -> io::Result<Option<Streams>> {
        let mut byte = [0];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut attached = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC;
        recvmsg(&self.stream, &mut [IoSliceMut::new(&mut byte)], &mut attached, flags)?;
        Ok(attached.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(descriptors) => {
                Vec::from_iter(descriptors).try_into().ok()
            }
            _ => None,
        }))
    }

    /// Waits until the node no longer wants the program to run.
    pub async fn closed(&mut self) {
        // The node sends nothing more, so any result means the same.
        let _ = self.stream.read_u8().await;
    }
}

//! A milter that follows a script, and records what it is told.

use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Condvar, Mutex},
    thread,
};

use crate::{cluster::PATIENCE, patient};

/// A command or an answer: its letter and its data.
pub type Packet = (u8, Vec<u8>);

/// The commands that a milter can decline to answer, with the option for that.
const UNANSWERED: [(u8, u32); 8] = [
    (b'C', 0x1000),
    (b'H', 0x2000),
    (b'M', 0x4000),
    (b'R', 0x8000),
    (b'T', 0x1_0000),
    (b'L', 0x80),
    (b'N', 0x4_0000),
    (b'B', 0x8_0000),
];

/// The behaviour of a milter. By default, it wants every command and lets everything pass.
#[derive(Clone, Debug, Default)]
pub struct Script {
    pub options: u32,
    /// Requests for macros: the number of a step, and the names.
    pub macros: Vec<(u32, &'static str)>,
    /// The letter of a command, the beginning of its data, and the answers, each with its letter first.
    pub answers: Vec<(u8, &'static str, Vec<&'static [u8]>)>,
}

#[derive(Default)]
struct State {
    script: Script,
    connections: usize,
    heard: Vec<Packet>,
}

pub struct Milter {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
    closed: Arc<Condvar>,
}

impl Milter {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let milter = Self {
            address: listener.local_addr().unwrap(),
            state: Arc::default(),
            closed: Arc::default(),
        };
        let (state, closed) = (Arc::clone(&milter.state), Arc::clone(&milter.closed));
        thread::spawn(move || {
            for stream in listener.incoming() {
                let (state, closed) = (Arc::clone(&state), Arc::clone(&closed));
                state.lock().unwrap().connections += 1;
                thread::spawn(move || {
                    // It ends with an error when the mail server closes the connection.
                    let _ = serve(stream.unwrap(), &state);
                    state.lock().unwrap().connections -= 1;
                    closed.notify_all();
                });
            }
        });
        milter
    }

    /// Sets the script for new connections.
    pub fn follow(&self, script: &Script) {
        self.state.lock().unwrap().script = script.clone();
    }

    /// Waits until all connections are closed, and returns the commands since the last call.
    pub fn heard(&self) -> Vec<Packet> {
        let state = self.state.lock().unwrap();
        let waited =
            self.closed.wait_timeout_while(state, patient(PATIENCE), |state| state.connections > 0);
        let (mut state, waited) = waited.unwrap();
        assert!(!waited.timed_out(), "a connection to the milter is still open");
        std::mem::take(&mut state.heard)
    }
}

fn serve(mut stream: TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let script = state.lock().unwrap().script.clone();
    loop {
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let mut data = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut data)?;
        let letter = data.remove(0);
        let mut bytes = Vec::new();
        for answer in script.answer(letter, &data) {
            bytes.extend(u32::try_from(answer.len()).unwrap().to_be_bytes());
            bytes.extend(answer);
        }
        state.lock().unwrap().heard.push((letter, data));
        stream.write_all(&bytes)?;
    }
}

impl Script {
    fn answer(&self, letter: u8, data: &[u8]) -> Vec<Vec<u8>> {
        if letter == b'O' {
            let mut answer = vec![b'O'];
            answer.extend([6, 0x1ff, self.options].map(u32::to_be_bytes).concat());
            for (step, names) in &self.macros {
                answer.extend([&step.to_be_bytes()[..], names.as_bytes(), b"\0"].concat());
            }
            return vec![answer];
        }
        let is_declined = |(own, option): &(u8, u32)| *own == letter && self.options & option != 0;
        if b"DAQ".contains(&letter) || UNANSWERED.iter().any(is_declined) {
            return Vec::new();
        }
        let mut answers = self.answers.iter();
        match answers.find(|(own, start, _)| *own == letter && data.starts_with(start.as_bytes())) {
            Some((_, _, answers)) => answers.iter().map(|answer| answer.to_vec()).collect(),
            None => vec![b"c".to_vec()],
        }
    }
}

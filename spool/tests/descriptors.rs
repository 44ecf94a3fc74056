//! Tests the log in a process that has used up its file descriptors. It is a test program of its
//! own, because the limit applies to the whole process.

#![allow(clippy::disallowed_methods, reason = "a test uses up files")]
#![allow(clippy::unwrap_used, reason = "a test")]

use std::{
    fs::File,
    os::fd::AsRawFd as _,
    sync::{Arc, mpsc},
    time::Duration,
};

use ppsw_spool::{
    env::{SystemDisk, descriptors},
    log::{Entry, Log, Options, Position},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const SEGMENT_BYTES: u64 = 64 * 1024;

fn append(log: &Log, index: u64) {
    let (tell, told) = mpsc::channel();
    let position = Position { term: 1, index };
    let payload = vec![7; 30 * 1024].into();
    let done = Box::new(move |done| tell.send(done).unwrap());
    log.append(1, vec![Entry { position, payload }], done);
    told.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
}

#[test]
fn log_makes_segments_when_others_have_used_up_the_descriptors() {
    setrlimit(Resource::Nofile, Rlimit { current: Some(60), maximum: Some(100) }).unwrap();
    let limits = descriptors::reserve().unwrap();
    assert_eq!((limits.before, limits.all, limits.reserved), (60, 100, 25));
    assert_eq!(getrlimit(Resource::Nofile).current, Some(75));

    let dir = tempfile::tempdir().unwrap();
    let options =
        Options { dir: dir.path().join("log"), segment_bytes: SEGMENT_BYTES, cache_bytes: 0 };
    let log = Log::open(Arc::new(SystemDisk), options).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let _client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let mut taken = Vec::new();
    while let Ok(file) = File::open("/dev/null") {
        taken.push(file);
    }
    assert!(taken.len() > 40, "{}", taken.len());

    let before = log.usage().segments;
    for index in 0..20 {
        append(&log, index);
    }
    let made = log.usage().segments - before;
    assert!(made >= 9, "{made}");
    // Once the log has opened its spare segment, no other file can use the reserve.
    let refusal = (0..3_000).find_map(|_| {
        std::thread::sleep(Duration::from_millis(10));
        let is_lowered = getrlimit(Resource::Nofile).current == Some(75);
        match File::open("/dev/null") {
            // The log had this ordinary descriptor in use while we took the others.
            Ok(file) if file.as_raw_fd() < 75 => taken.push(file),
            Err(error) if is_lowered => return Some(error),
            _ => {}
        }
        None
    });
    let error = refusal.unwrap();
    assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::MFILE.raw_os_error()));

    // Neither can a listener, even while the limit is raised. Its client waits.
    drop(log);
    let accept = || runtime.block_on(descriptors::accept(&listener));
    assert!(descriptors::open_for_nodes(accept).is_err());
    drop(taken);
    accept().unwrap();
}

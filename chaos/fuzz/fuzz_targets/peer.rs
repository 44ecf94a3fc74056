//! Replies of next hops, and the PROXY headers of balancers.
#![no_main]
#![allow(dead_code, reason = "only the parsers are needed")]

#[path = "../../../node/mail-path/sys/src/proxy/header.rs"]
mod proxy;
#[path = "../../../node/mail-path/client/src/reply.rs"]
mod reply;

use futures::FutureExt;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    // Everything has arrived, so nothing waits.
    let _ = proxy::read_header(&mut &data[..]).now_or_never().expect("an answer");
    let (mut replies, mut input) = (reply::ReplyBuffer::default(), data);
    while let Ok(reply) = replies.read(&mut input).now_or_never().expect("an answer") {
        assert!(reply.text().len() <= 1_024 && !reply.text().contains('\n'));
    }
});

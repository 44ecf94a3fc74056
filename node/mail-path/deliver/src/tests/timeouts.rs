//! Timeouts for a server that falls silent (RFC 5321 §4.5.3.2). The clock is paused, and advances
//! only while no task has work.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_base::SystemClock;
use ppsw_client::{
    connect::{Connector, Dialer, Stream},
    envelope::{Mail, Rcpt, RecipientResult},
    traits::NoFence,
};
use ppsw_policy::{
    retry::RULE_OTHERS,
    route::{Destination, Host, Protocol},
};
use ppsw_spool::{log::LogError, queue::BodySource};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    time::Instant,
};

use super::dialogue::destination;
use crate::transports::smtp::{Transmission, Transmitter};

/// A server that sends this many replies, and then no more.
struct Tired(usize);

impl Connector for Tired {}

#[async_trait]
impl Dialer for Tired {
    async fn connect(
        &self,
        _: Option<IpAddr>,
        _: SocketAddr,
        _: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        let (ours, theirs) = tokio::io::duplex(4_096);
        let replies = self.0;
        tokio::spawn(async move {
            let mut lines = BufReader::new(theirs);
            for reply in ["220 x", "250 x", "250 x", "250 x", "354 x"].into_iter().take(replies) {
                lines.write_all(format!("{reply}\r\n").as_bytes()).await.unwrap();
                lines.read_line(&mut String::new()).await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        Ok(Box::new(ours))
    }
}

struct Once(Option<Bytes>);

#[async_trait]
impl BodySource for Once {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        Ok(self.0.take())
    }
}

#[tokio::test(start_paused = true)]
async fn silent_server_is_given_up_in_time() {
    for (replies, stage, minutes) in [
        (0, "initial connection", 5),
        (1, "EHLO", 5),
        (2, "MAIL", 5),
        (3, "RCPT", 5),
        (4, "DATA", 2),
        (5, "end of data", 10),
    ] {
        let us = Transmitter::new(
            Arc::new(Tired(replies)),
            Arc::new(SystemClock),
            "us.example".into(),
            Default::default(),
        );
        let hosts = vec![Host {
            name: "tired".into(),
            addresses: vec![[192, 0, 2, 1].into()],
            port: 25,
            preference: 1,
            mx: true,
            demands: Default::default(),
        }];
        let there = Destination { hosts, ..destination(&[], Protocol::Smtp) };
        let what = Transmission {
            destination: &there,
            is_own: false,
            message: None,
            connection_counter: &|| None,
            personality: "mx",
            retry_rule: &|_| RULE_OTHERS.parse().unwrap(),
            mail: &Mail::default(),
            recipients: &[Rcpt { address: "a@y".into(), ..Rcpt::default() }],
            body: &|| Box::new(Once(Some(Bytes::from_static(b"Subject: x\r\n\r\n")))),
            fence: &NoFence,
        };
        let begun = Instant::now();
        let sent = us.transmit(&what).await;
        let waited = begun.elapsed();
        let RecipientResult::Deferred { why, elsewhere, .. } = &sent[0].answer else {
            panic!("{:?}", sent[0].answer)
        };
        let text = &why.text;
        assert!(
            text.contains(&format!("no answer from remote mail server after {stage}")),
            "{text}"
        );
        assert_eq!(waited.as_secs().div_ceil(60), minutes, "{stage}: {waited:?}");
        // After the final dot, the server may have the message.
        assert_eq!(*elsewhere, stage != "end of data", "{stage}");
    }
}

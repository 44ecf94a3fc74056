//! Tokens from a provider that accepts each refresh token only once.
#![allow(clippy::disallowed_methods, reason = "tests write files")]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use async_trait::async_trait;
use hyper::StatusCode;
use ppsw_base::{SystemClock, UnixMs};
use ppsw_interface::ClusterError;

use super::*;
use crate::traits::FormAnswer;

/// The refresh tokens of a cluster, in memory.
#[derive(Default)]
struct Memory {
    tokens: Mutex<HashMap<String, RefreshToken>>,
    refuses: AtomicBool,
}

#[async_trait]
impl SharedGrants for Memory {
    async fn claim(&self, id: &str) -> Result<RefreshToken, ClusterError> {
        Ok(self.tokens.locked().get(id).cloned().unwrap_or_default())
    }

    async fn release(&self, id: &str, next: &str, replaces: u64) -> Result<(), ClusterError> {
        if self.refuses.load(Relaxed) {
            return Err(ClusterError("no majority".to_owned()));
        }
        let mut tokens = self.tokens.locked();
        let stored = tokens.entry(id.to_owned()).or_default();
        if !next.is_empty() && replaces >= stored.serial {
            *stored = RefreshToken { text: next.to_owned().into(), serial: replaces + 1 };
        }
        Ok(())
    }
}

fn answer(status: u16, content: &str) -> FormAnswer {
    let content = content.as_bytes().to_vec().into();
    FormAnswer { status: StatusCode::from_u16(status).unwrap(), content }
}

/// Numbers its tokens, which are valid for ten minutes.
#[derive(Default)]
struct Provider(AtomicU64);

#[async_trait]
impl SendForm for Provider {
    async fn send_form(&self, url: &str, form: &str, _: &str) -> Result<FormAnswer, String> {
        assert_eq!(url, "https://token.example");
        let used = self.0.load(Relaxed);
        if form != format!("grant_type=refresh_token&client_id=a%26b&refresh_token=r{used}") {
            return Ok(answer(400, r#"{"error": "invalid_grant"}"#));
        }
        let next = self.0.fetch_add(1, Relaxed) + 1;
        let tokens = format!(r#""access_token": "t{next}", "refresh_token": "r{next}""#);
        Ok(answer(200, &format!(r#"{{{tokens}, "expires_in": 600}}"#)))
    }
}

struct Time(Instant, AtomicU64);

impl Clock for Time {
    fn now(&self) -> UnixMs {
        UnixMs(0)
    }
    fn instant(&self) -> Instant {
        self.0 + Duration::from_secs(self.1.load(Relaxed))
    }
}

struct World {
    dir: tempfile::TempDir,
    provider: Arc<Provider>,
    cluster: Arc<Memory>,
    time: Arc<Time>,
}

impl World {
    fn new(fields: &str) -> Self {
        let time = Arc::new(Time(SystemClock.instant(), AtomicU64::new(0)));
        let dir = tempfile::tempdir().unwrap();
        let world = Self { dir, provider: Arc::default(), cluster: Arc::default(), time };
        world.write(fields);
        world
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("grant")
    }

    fn write(&self, fields: &str) {
        let text =
            format!(r#"{{"token_url": "https://token.example", "client_id": "a&b"{fields}}}"#);
        std::fs::write(self.file(), text).unwrap();
    }

    fn node(&self) -> Tokens {
        Tokens::new(self.provider.clone(), self.cluster.clone(), self.time.clone())
    }

    async fn get(&self, node: &Tokens, seconds: u64) -> String {
        self.time.1.store(seconds, Relaxed);
        node.get(&self.file()).await.map_or_else(|error| error.to_string(), |it| it.to_string())
    }
}

const FIRST: &str = r#", "refresh_token": "r0""#;

#[tokio::test]
async fn token_is_used_until_it_expires_or_is_refused() {
    let world = World::new(FIRST);
    let node = world.node();
    let first = node.get(&world.file()).await.unwrap();
    assert_eq!(world.get(&node, 539).await, "t1");
    assert_eq!(world.get(&node, 540).await, "t2");
    node.discard(&world.file(), &first).await;
    let second = node.get(&world.file()).await.unwrap();
    assert_eq!(second.as_str(), "t2");
    node.discard(&world.file(), &second).await;
    assert_eq!(world.get(&node, 540).await, "t3");
}

#[tokio::test]
async fn nodes_share_refresh_tokens_until_the_file_has_a_new_one() {
    let world = World::new(FIRST);
    let one = world.node();
    let two = world.node();
    assert_eq!(world.get(&one, 0).await, "t1");
    assert_eq!(world.get(&two, 0).await, "t2");
    assert_eq!(world.get(&one, 600).await, "t3");
    world.provider.0.store(50, Relaxed);
    assert!(world.get(&two, 600).await.contains("400 Bad Request: invalid_grant"));
    world.write(r#", "refresh_token": "r50""#);
    assert_eq!(world.get(&two, 600).await, "t51");
}

#[tokio::test(start_paused = true)]
async fn refresh_token_survives_while_the_cluster_cannot_store_it() {
    let world = World::new(FIRST);
    let node = world.node();
    world.cluster.refuses.store(true, Relaxed);
    assert_eq!(world.get(&node, 0).await, "t1");
    assert_eq!(world.get(&node, 600).await, "t2");
    world.cluster.refuses.store(false, Relaxed);
    sleep(2 * STORE_PAUSE).await;
    assert_eq!(world.get(&world.node(), 600).await, "t3");
}

#[test]
fn file_selects_the_type_of_grant() {
    let read = |fields| Grant::read(&World::new(fields).file()).map_err(|error| error.to_string());
    let application = read(r#", "client_secret": "s", "scope": "a b""#).unwrap();
    let form = "grant_type=client_credentials&client_id=a%26b&client_secret=s&scope=a+b";
    assert_eq!((application.request_form("").as_str(), application.id()), (form, None));
    for (fields, expected) in [
        ("", "client_secret is missing"),
        (r#", "grant_type": "refresh_token", "client_secret": "s""#, "refresh_token is missing"),
        (r#", "grant_type": "password""#, "unknown variant"),
    ] {
        assert!(read(fields).err().unwrap().contains(expected), "{fields}");
    }
}

#[test]
fn responses_are_read_leniently_and_refusals_explained() {
    let grant = Grant::read(&World::new(r#", "client_secret": "very-secret""#).file()).unwrap();
    for (expires_in, seconds) in
        [(r#""3599""#, 3_599), ("null", 3_600), ("18446744073709551615", 86_400)]
    {
        let text = format!(
            r#"{{"access_token": "t", "refresh_token": null, "expires_in": {expires_in}}}"#
        );
        assert_eq!(
            grant.parse_response("", &answer(200, &text)).unwrap().lifetime.as_secs(),
            seconds
        );
    }
    let described = r#"{"error": "invalid_client", "error_description": "very-secret\nis wrong"}"#;
    for (status, text, expected) in [
        (401, described, "401 Unauthorized: invalid_client: (secret) is wrong"),
        (200, r#"{"error": "bad_code"}"#, "200 OK: bad_code"),
        (502, "<html>", "502 Bad Gateway: expected JSON with access_token or error"),
    ] {
        let error = grant.parse_response("", &answer(status, text)).err().unwrap().to_string();
        assert!(error.ends_with(expected), "{error}");
    }
}

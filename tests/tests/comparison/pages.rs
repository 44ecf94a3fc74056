//! Fills in the forms of the web pages as a user's browser would.

use std::{
    collections::HashMap,
    io::{Read, Write},
};

use ppsw_tests::{client::tcp, cluster::PATIENCE, patient, watch_for};
use regex::Regex;

use crate::{masks::readable, node::HTTP, world::Servers};

/// These lines of `ppswd.toml` turn the pages on.
pub(crate) const SETTINGS: &str =
    "manage = { address = \"127.0.0.1:2580\", url = \"http://127.0.0.1:2580\" }\n";

/// All that one user chooses.
pub(crate) struct Choices {
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) forwarding: String,
    pub(crate) keeps_copy: bool,
    /// The field of the threshold that spam exceeds.
    pub(crate) threshold: &'static str,
    pub(crate) refused: &'static str,
    /// The senders of the application password.
    pub(crate) senders: &'static str,
}

/// The users' sessions, and the secrets that the node has made for them.
#[derive(Default)]
pub(crate) struct Pages {
    visitors: HashMap<String, Visitor>,
    /// The application passwords, by the words that stand for them in the work.
    secrets: HashMap<String, String>,
}

#[derive(Default)]
struct Visitor {
    cookie: String,
    /// The hidden field that each form of the session has.
    key: String,
    /// A line for each request, with the status of its answer.
    answers: Vec<String>,
}

/// Returns the words that stand for a user's application password, which differs in each run.
pub(crate) fn application_password(user: &str) -> String {
    format!("the application password of {user}")
}

impl Pages {
    /// Signs in, makes the choices, and returns a line for each answer.
    pub(crate) fn choose(&mut self, choices: &Choices, servers: &Servers) -> Vec<String> {
        let user = &choices.user;
        let visitor = self.visitors.entry(user.clone()).or_default();
        let answer = visitor.post("sign-in", &[("user", user), ("password", &choices.password)]);
        visitor.cookie = expect(r"set-cookie: ([^;]+)", &answer);
        visitor.key = expect(r#"name="key" value="([^"]+)""#, &visitor.ask("GET", "me", ""));
        let fields = [("name", "Printer"), ("senders", choices.senders), ("rate", "100")];
        let secret = expect(r#"id="secret"[^>]*>([^<]+)"#, &visitor.post("me/passwords", &fields));
        self.secrets.insert(application_password(user), secret);
        visitor.post("me/spam", &[(choices.threshold, "10"), ("refuse", choices.refused)]);
        visitor.forward(choices, servers);
        std::mem::take(&mut visitor.answers)
    }

    /// Opens a user's page in their old session, and returns a line for the answer.
    pub(crate) fn return_to(&mut self, user: &str) -> Vec<String> {
        let visitor = self.visitors.get_mut(user).unwrap();
        visitor.ask("GET", "me", "");
        std::mem::take(&mut visitor.answers)
    }

    /// Returns the application password for which these words stand.
    pub(crate) fn secret(&self, words: &str) -> Option<&str> {
        self.secrets.get(words).map(String::as_str)
    }
}

impl Visitor {
    /// Asks for a forwarding, and follows the link that an outside address gets.
    fn forward(&mut self, choices: &Choices, servers: &Servers) {
        let mut fields = vec![("address", choices.forwarding.as_str())];
        fields.extend(choices.keeps_copy.then_some(("keep", "yes")));
        self.post("me/forwarding", &fields);
        if !self.ask("GET", "me", "").contains("waiting for your confirmation") {
            return;
        }
        let what = format!("the link for {}", choices.forwarding);
        let letter = watch_for(&what, PATIENCE, || servers.copy_for(&choices.forwarding));
        let link = expect(r"confirm\?link=(\S+)", &readable(&letter));
        self.post("me/forwarding/confirm", &[("link", &link)]);
    }

    fn post(&mut self, page: &str, fields: &[(&str, &str)]) -> String {
        let mut form = format!("key={}", self.key);
        for (name, value) in fields {
            let encoded = String::from_iter(value.bytes().map(|byte| format!("%{byte:02X}")));
            form += &format!("&{name}={encoded}");
        }
        self.ask("POST", page, &form)
    }

    /// Returns the whole answer, with its header.
    fn ask(&mut self, method: &str, page: &str, form: &str) -> String {
        let request = format!(
            "{method} /manage/{page} HTTP/1.1\r\nHost: {HTTP}\r\nConnection: close\r\n\
             Cookie: {}\r\nContent-Type: application/x-www-form-urlencoded\r\n\
             Content-Length: {}\r\n\r\n{form}",
            self.cookie,
            form.len()
        );
        let mut stream = tcp(HTTP.ip(), HTTP).unwrap();
        stream.set_read_timeout(Some(patient(PATIENCE))).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let status = answer.lines().next().unwrap_or_default();
        self.answers.push(format!("{method} /manage/{page}: {status}"));
        answer
    }
}

/// Returns the first group of a pattern that the text must match.
fn expect(pattern: &str, text: &str) -> String {
    let found = Regex::new(pattern).unwrap().captures(text);
    found.unwrap_or_else(|| panic!("expected {pattern} in {text}"))[1].to_owned()
}

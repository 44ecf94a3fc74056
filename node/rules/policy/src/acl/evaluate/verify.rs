//! Conditions that need other hosts: verification of addresses and names, and DNS lists.

use std::net::IpAddr;

use futures::future::join_all;

use super::{
    super::{
        access::{action::Refusal, restriction::EnvelopeRole},
        callout::CalloutOptions,
        condition::Verify,
        connection::Unverified,
        context::{Request, Verification},
        dns_list::{DnsList, Subject},
        tolerance::Tolerance,
    },
    Evaluation, Truth,
};
use crate::{
    dns::DnsError,
    language::{list::domain_literal, slots::DnsKey},
    limits,
};

/// The result of the condition `verify`.
pub(super) struct VerifyResult {
    pub(super) truth: Truth,
    /// A host has refused the address in a callout.
    pub(super) by_host: bool,
}

impl Evaluation<'_> {
    /// Evaluates the condition `verify`.
    pub(super) async fn verify(
        &mut self,
        verify: Verify,
        callout: Option<&CalloutOptions>,
    ) -> VerifyResult {
        let truth = match verify {
            Verify::Sender => {
                let sender = &self.transaction.sender;
                if sender.is_empty() {
                    return VerifyResult { truth: Truth::Yes, by_host: false };
                }
                let answer = self.verify_address(EnvelopeRole::Sender, callout).await;
                self.reason = self.reason.take().map(|reason| {
                    format!("Verification failed for <{sender}>\n{reason}\nSender verify failed")
                });
                return answer;
            }
            Verify::Recipient if self.transaction.recipient.is_some() => {
                return self.verify_address(EnvelopeRole::Recipient, callout).await;
            }
            Verify::Recipient => Truth::Later,
            Verify::Helo => self.verify_helo().await,
            Verify::ReverseHost => match self.verify_reverse_host().await {
                Truth::Later if Box::pin(self.waives_client_name()).await => Truth::Yes,
                truth => truth,
            },
            Verify::Certificate => {
                let verified = self.connection.verified_certificate().is_some();
                self.reason =
                    if verified { None } else { Some("No verified certificate".to_owned()) };
                Truth::of(verified)
            }
        };
        VerifyResult { truth, by_host: false }
    }

    /// Verifies the sender or the recipient, and keeps the reason for a failure.
    async fn verify_address(
        &mut self,
        role: EnvelopeRole,
        callout: Option<&CalloutOptions>,
    ) -> VerifyResult {
        let is_sender = role == EnvelopeRole::Sender;
        let verification =
            self.context.verifier.verify(&self.verification_request(is_sender), callout).await;
        // The site's own clients often cannot retry, so their mail is queued if the DNS fails.
        let tolerates_dns_failure = matches!(verification, Verification::Unresolved(_))
            && self.connection.strictness.allows(Tolerance::Dns)
            && self.context.verifier.is_own_client(self.connection, &self.transaction.sender).await;
        let by_host = matches!(verification, Verification::No { by_host: true, .. });
        let (truth, reason) = match verification {
            Verification::Unresolved(_) if tolerates_dns_failure => (Truth::Yes, None),
            Verification::Yes => (Truth::Yes, None),
            Verification::No { why, .. } => (Truth::No, Some(why)),
            Verification::Later(why) | Verification::Unresolved(why) => (Truth::Later, Some(why)),
        };
        let address = if is_sender { Unverified::Sender } else { Unverified::Recipient };
        self.connection.unverified = if truth == Truth::Later { Some(address) } else { None };
        self.reason = reason;
        VerifyResult { truth, by_host }
    }

    /// Describes the sender or the recipient for the verifier.
    pub(super) fn verification_request(&self, is_sender: bool) -> Request<'_> {
        let transaction = self.transaction;
        let recipient = transaction.recipient.as_deref().unwrap_or_default();
        Request {
            address: if is_sender { &transaction.sender } else { recipient },
            is_sender,
            sender: &transaction.sender,
            user: self.connection.authenticated.as_deref().unwrap_or_default(),
            personality: &self.personality.acl,
        }
    }

    /// Checks the name in HELO. It must be a literal of the client's address, the verified name of
    /// the client, or a name that resolves to its address.
    async fn verify_helo(&mut self) -> Truth {
        let client = self.connection.client.ip().to_canonical();
        let Some(helo) = self.connection.helo.clone() else { return Truth::No };
        if let Some(address) = domain_literal(&helo) {
            return Truth::of(address.to_canonical() == client);
        }
        let name = self.connection.client_name.as_deref();
        if name.is_some_and(|name| name.eq_ignore_ascii_case(&helo)) {
            return Truth::Yes;
        }
        let addresses = self.context.dns.addresses(&helo).await;
        if matches!(addresses, Err(DnsError::Temporary(_))) {
            self.forbid_refusal("Your HELO name cannot be looked up now, please try later");
        }
        Truth::of(
            addresses.unwrap_or_default().iter().any(|address| address.to_canonical() == client),
        )
    }

    /// Makes a refusal by the current ACL temporary, because a rule goes on without an answer of the
    /// DNS. A client must not gain that by breaking its DNS where the rule cannot refuse.
    pub(super) fn forbid_refusal(&mut self, text: &str) {
        if !self.is_in_warn_rule && !self.check_state.warns_only {
            let deferral = Box::new(Refusal::new(451, "4.4.3", text.to_owned()));
            self.check_state.defer_if_reject.get_or_insert(deferral);
        }
    }

    /// Checks forward-confirmed reverse DNS: one of the client's PTR names must resolve to its
    /// address. That name is stored in the connection.
    pub(super) async fn verify_reverse_host(&mut self) -> Truth {
        if self.connection.client_name.is_some() {
            return Truth::Yes;
        }
        let client = self.connection.client.ip().to_canonical();
        let names = match self.context.dns.names(client).await {
            Ok(names) => names,
            Err(DnsError::NoName | DnsError::NoRecord) => return Truth::No,
            Err(DnsError::Temporary(_)) => return Truth::Later,
        };
        let mut truth = Truth::No;
        for name in names.into_iter().take(limits::HOST_ADDRESSES_MAX) {
            match self.context.dns.addresses(&name).await {
                Ok(addresses) if addresses.iter().any(|ip| ip.to_canonical() == client) => {
                    self.connection.client_name = Some(name);
                    return Truth::Yes;
                }
                Err(DnsError::Temporary(_)) => truth = Truth::Later,
                Ok(_) | Err(_) => {}
            }
        }
        truth
    }

    /// Queries all DNS lists in parallel, and holds if the weights of the hits add up to at least
    /// `threshold`. The reason names the first hit with the highest weight. A list that does not
    /// answer counts as a miss.
    pub(super) async fn dns_lists(&mut self, lists: &[DnsList], threshold: i32) -> Truth {
        let client = self.connection.client.ip();
        let mut reverse_name = None;
        if lists.iter().any(|list| matches!(list.subject, Subject::ReverseName)) {
            reverse_name = Box::pin(self.reverse_name()).await.ok();
        }
        let mut queries = Vec::with_capacity(lists.len());
        for list in lists {
            queries.push(self.dns_list_query(list, client, reverse_name.as_deref()));
        }
        let dns = self.context.dns;
        let answers = join_all(queries.iter().map(|query| async move {
            match query {
                Some(name) => dns.listing(name).await.unwrap_or_default(),
                None => Vec::new(),
            }
        }))
        .await;

        let Some(Listing { list, name }) = decisive_listing(lists, queries, answers, threshold)
        else {
            return Truth::No;
        };

        // The TXT record costs a query for each listed client, and lists limit or charge for
        // queries.
        let texts = if self.acls.definitions.uses_dns_text || self.explanation_notes.is_some() {
            dns.texts(&name).await.unwrap_or_default()
        } else {
            Vec::new()
        };
        let zone = list.zone.to_string();
        self.reason = Some(format!("listed at {zone}"));
        self.dns_list_hit = Some((zone, texts.join(" ")));
        Truth::Yes
    }

    /// Returns the name to look up in a list, or `None` if the session has no subject for it.
    fn dns_list_query(
        &self,
        list: &DnsList,
        client: IpAddr,
        reverse_name: Option<&str>,
    ) -> Option<String> {
        let zone = &list.zone;
        match &list.subject {
            Subject::Client => Some([&reversed_ip_for_dnsbl(client), ".", zone].concat()),
            Subject::ReverseName => reverse_name.map(|name| [name, ".", zone].concat()),
            Subject::Text(template) => {
                let DnsKey(subject) = template.value_as(self)?;
                if subject.is_empty() || subject.starts_with('[') {
                    return None;
                }
                Some([&subject, ".", zone].concat())
            }
        }
    }
}

/// A hit in a DNS list.
struct Listing<'l> {
    list: &'l DnsList,
    /// The name that was looked up, including the zone of the list.
    name: String,
}

/// Returns the first hit with the highest weight, if the weights of all hits reach `threshold`.
/// `queries` and `answers` have one element for each list.
fn decisive_listing(
    lists: &[DnsList],
    queries: Vec<Option<String>>,
    answers: Vec<Vec<IpAddr>>,
    threshold: i32,
) -> Option<Listing<'_>> {
    let mut score = 0;
    let mut heaviest: Option<Listing<'_>> = None;
    for ((list, query), answers) in lists.iter().zip(queries).zip(answers) {
        let Some(name) = query else { continue };
        if !list.is_listing(&answers) {
            continue;
        }
        score += list.weight;
        if heaviest.as_ref().is_none_or(|previous| list.weight > previous.list.weight) {
            heaviest = Some(Listing { list, name });
        }
    }
    if score < threshold { None } else { heaviest }
}

/// Reverses an address for a DNS list: `2.66.200.127`, or the 32 digits of an IPv6 address (RFC
/// 5782 §2.1, §2.4).
fn reversed_ip_for_dnsbl(address: IpAddr) -> String {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            let [a, b, c, d] = v4.octets();
            format!("{d}.{c}.{b}.{a}")
        }
        IpAddr::V6(v6) => {
            let digits = v6.octets().into_iter().rev().flat_map(|byte| [byte & 0x0f, byte >> 4]);
            digits.map(|digit| format!("{digit:x}")).collect::<Vec<_>>().join(".")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use super::*;
    use crate::{
        acl::{
            connection::{Connection, Service, Transaction},
            decision::{Stage, Verdict},
        },
        configuration::{Configuration, EvaluationContext},
        dns::{Dns, FixedDns, Mx},
        example,
        files::POLICY,
    };

    #[test]
    fn addresses_are_reversed() {
        assert_eq!(reversed_ip_for_dnsbl("127.200.66.1".parse().unwrap()), "1.66.200.127");
        assert_eq!(reversed_ip_for_dnsbl("::ffff:192.0.2.1".parse().unwrap()), "1.2.0.192");
        let six = reversed_ip_for_dnsbl("2001:db8::f1".parse().unwrap());
        assert!(six.starts_with("1.f.0.0.") && six.ends_with(".8.b.d.0.1.0.0.2"), "{six}");
        assert_eq!(six.len(), 63);
    }

    /// Whether these lists refuse a client for which `bl.example` returns these answers.
    async fn is_listed(lists: &str, answers: &[&str]) -> bool {
        let dns = answers.iter().fold(FixedDns::default(), |dns, answer| {
            dns.with_address("9.2.0.192.bl.example", answer.parse().unwrap())
        });
        is_refused(lists, Arc::new(dns)).await
    }

    async fn is_refused(lists: &str, dns: Arc<dyn Dns>) -> bool {
        let rules = format!("acl \"local\" {{ rcpt {{ deny dnslists=\"{lists}\"; accept }} }}");
        let files = [(POLICY.to_owned(), rules.into_bytes())].into();
        let configuration = Configuration::from_files(&files).unwrap();
        let eval_context = EvaluationContext { dns, ..example::eval_context(0) };
        let client = "192.0.2.9:4000".parse();
        let server = "127.0.0.1:25".parse();
        let mut connection = Connection::new(client.unwrap(), server.unwrap(), Service::Smtp);
        let transaction =
            Transaction { recipient: Some("r@y.example".to_owned()), ..Transaction::default() };
        let decision =
            configuration.check(Stage::Rcpt, &mut connection, &transaction, &eval_context).await;
        matches!(decision.verdict, Verdict::Deny(_))
    }

    /// Lists every client, and counts the queries for the reason.
    #[derive(Default)]
    struct ListsAll(AtomicUsize);

    #[async_trait::async_trait]
    impl Dns for ListsAll {
        async fn mx(&self, _: &str) -> Result<Vec<Mx>, DnsError> {
            Err(DnsError::NoRecord)
        }
        async fn addresses(&self, _: &str) -> Result<Vec<IpAddr>, DnsError> {
            Ok(vec![[127, 0, 0, 2].into()])
        }
        async fn names(&self, _: IpAddr) -> Result<Vec<String>, DnsError> {
            Err(DnsError::NoName)
        }
        async fn texts(&self, _: &str) -> Result<Vec<String>, DnsError> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(vec!["spam".to_owned()])
        }
    }

    #[tokio::test]
    async fn text_of_a_listing_is_fetched_only_if_the_policy_uses_it() {
        for (message, queries) in [("{dnslist}", 0), ("{text}", 1)] {
            let dns = Arc::new(ListsAll::default());
            let lists = format!("bl.example\" message=\"{message}");
            assert!(is_refused(&lists, Arc::clone(&dns) as _).await);
            assert_eq!(dns.0.load(Ordering::Relaxed), queries, "{message}");
        }
    }

    #[tokio::test]
    async fn weights_add_up_to_the_threshold() {
        for (lists, expected) in [
            ("bl.example*2 other.example\" threshold=3 log=\"", false),
            ("bl.example*2 bl.example=127.0.0.2\" threshold=3 log=\"", true),
            ("bl.example*2 bl.example=127.0.0.2*-2", false),
        ] {
            assert_eq!(is_listed(lists, &["127.0.0.2"]).await, expected, "{lists}");
        }
    }

    #[tokio::test]
    async fn refusal_to_answer_lists_nobody() {
        for refusal in ["127.255.255.254", "127.255.255.255", "127.255.255.252"] {
            for lists in ["bl.example", "bl.example!=127.0.0.3", "bl.example&0.0.0.4"] {
                assert!(!is_listed(lists, &[refusal]).await, "{lists}: {refusal}");
            }
            assert!(is_listed("bl.example", &[refusal, "127.0.0.2"]).await, "{refusal}");
            assert!(is_listed(&format!("bl.example={refusal}"), &[refusal]).await, "{refusal}");
        }
        assert!(is_listed("bl.example", &["127.255.254.254"]).await);
        assert!(!is_listed("bl.example=127.0.0.2", &["127.255.255.254"]).await);
    }
}

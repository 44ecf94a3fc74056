//! Recognises the address that closes a loop among the managers or moderators of lists.
//!
//! Such an address is not redirected a second time, so it fails. That failure would be a false alarm
//! if the first redirection has reached somebody. A loop that reaches nobody still fails.

use std::collections::HashSet;

use super::{address::Address, notes::Keys, resolver::AddressResolver, trail::End};
use crate::limits::ROUTE_CHILDREN_MAX;

impl AddressResolver<'_> {
    /// Whether an address has been redirected already, leads back to the people of a list through
    /// which it was reached, and also leads to somebody who gets the mail.
    pub(super) fn closes_list_loop(&self, address: &Address) -> bool {
        if !address.has_ancestor(address) {
            return false;
        }
        let texts = address.parents().into_iter().chain([address.text()]);
        let lists = texts.filter_map(|text| Address::new(&text, &address.domain));
        let lists = Vec::from_iter(lists.filter(|it| self.is_for_list_people(it)));
        if lists.is_empty() {
            return false;
        }

        let mut redirected = HashSet::new();
        let mut open = vec![address.without_history(None)];
        let (mut leads_back, mut reaches_somebody) = (false, false);
        for _ in 0..ROUTE_CHILDREN_MAX {
            let Some(next) = open.pop() else { break };
            leads_back |= lists.iter().any(|list| list.key() == next.key());
            match self.routes.first_answer(&next, Some(&Keys::default())) {
                End::Delivered(_) => reaches_somebody = true,
                // A further router might take an address again here, but none does after it has
                // been recorded.
                End::Redirected(children) if redirected.insert(next.key()) => {
                    open.extend(children);
                }
                End::Redirected(_) | End::Unknown => {}
            }
            if leads_back && reaches_somebody {
                return true;
            }
        }
        false
    }

    fn is_for_list_people(&self, address: &Address) -> bool {
        self.routes.routing.routers.iter().enumerate().any(|(index, router)| {
            router.is_for_list_people
                && self.view(index, router, self.unaltered(address, None), &mut None).is_ok()
        })
    }
}

#[cfg(test)]
mod tests {
    use ppsw_mail::AddrSpec;

    use crate::{
        configuration::Configuration,
        dns::FixedDns,
        files::POLICY,
        route::{MessageContext, QueuedRecipient, RouteResult, route_recipients},
    };

    const RULES: &str = r#"
        routers {
            redirect "exim" domains="a.example" to="{table:exim:{local_part}}" check-ancestor=#true
            aliases "postfix" domains="a.example" tables="postfix"
            lists "lists" domains="l.example"
            fail "unknown" domains="a.example l.example" message="No such user"
            manualroute "all" route="192.0.2.1" transport="smtp"
        }
        transports { smtp "smtp" }"#;

    const EXIM: &str =
        "xa a-owner@l.example\nxb b-owner@l.example\nstale stale@a.example, carl@x\n";

    /// Delivers to the people of the list `a`, with the expansions that the queue would record.
    /// Returns the local parts that get the mail, and those for which it fails.
    async fn fates(people: &str, of_a: &str, of_b: &str) -> [String; 2] {
        let mut files = vec![
            (POLICY.to_owned(), RULES),
            ("tables/exim".to_owned(), EXIM),
            ("tables/postfix".to_owned(), "pa@a.example a-owner@l.example\n"),
        ];
        for (list, lines) in [("a", of_a), ("b", of_b)] {
            files.push((format!("lists/{list}/members"), ""));
            files.push((format!("lists/{list}/managers"), "boss@x"));
            files.push((format!("lists/{list}/{people}"), lines));
        }
        let files = files.into_iter().map(|(path, text)| (path, text.as_bytes().to_vec()));
        let site = Configuration::from_files(&files.collect()).unwrap();

        let mut fates = [Vec::new(), Vec::new()];
        let mut open = vec![(format!("a-{people}@l.example"), Vec::<String>::new())];
        while let Some((address, earlier)) = open.pop() {
            let ancestors = earlier.iter().map(String::as_str).collect();
            let asked = [QueuedRecipient { ancestors, ..QueuedRecipient::new(&address) }];
            let (dns, context) = (FixedDns::default(), MessageContext::default());
            for target in route_recipients(site.routes(), &dns, &context, &asked).await.remove(0) {
                let local = AddrSpec::new(&target.address).local().to_owned();
                match target.result {
                    RouteResult::Expand(into) => {
                        let chain = [target.parents, vec![target.address]].concat();
                        open.extend(into.into_iter().map(|new| (new, chain.clone())));
                    }
                    RouteResult::Deliver(_) => fates[0].push(local),
                    _ => fates[1].push(local),
                }
            }
        }
        fates.map(|mut locals| {
            locals.sort();
            locals.dedup();
            locals.join(" ")
        })
    }

    #[tokio::test]
    async fn each_manager_is_reached_and_nothing_fails() {
        let lists = ["a-owner", "owner-a", "a-managers", "a-moderators"];
        let backs = lists.map(|local| format!("{local}@l.example"));
        for back in backs.iter().map(String::as_str).chain(["xa@a.example", "pa@a.example"]) {
            for a in ["anna@x\nb-owner@l.example", "anna@x\nxb@a.example"] {
                let both = fates("managers", a, &format!("ben@x\n{back}")).await;
                assert_eq!(both, ["anna ben", ""], "{a} {back}");
                assert_eq!(fates("managers", a, back).await, ["anna", ""], "{a} {back}");
            }
            let own = fates("managers", &format!("anna@x\n{back}"), "").await;
            assert_eq!(own, ["anna", ""], "{back}");
        }
    }

    #[tokio::test]
    async fn loop_that_reaches_nobody_fails() {
        for people in ["managers", "moderators"] {
            let [a, b] = ["a", "b"].map(|list| format!("{list}-{people}@l.example"));
            assert_eq!(fates(people, &b, &a).await, [String::new(), format!("b-{people}")]);
            assert_eq!(fates(people, &a, "").await, [String::new(), format!("a-{people}")]);
        }
    }

    #[tokio::test]
    async fn manager_without_a_mailbox_still_fails() {
        assert_eq!(fates("managers", "stale@a.example", "").await, ["carl", "stale"]);
    }
}

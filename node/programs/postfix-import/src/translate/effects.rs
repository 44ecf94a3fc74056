//! Finds out whether a parameter without an equivalent can take effect in this configuration.
//!
//! Many parameters belong to a feature that the site does not use, such as those of postscreen when
//! no service runs it. Leaving them out changes nothing, so they need no attention. In case of
//! doubt, a parameter counts as effective.

use super::site::Site;
use crate::read::{
    cidr,
    parameters::{Parameters, default_of},
    table::{self, Key, Syntax},
};

/// The beginnings of the parameters for logins at next hops.
const CLIENT_LOGIN_PREFIXES: [&str; 3] =
    ["smtp_sasl_", "send_cyrus_sasl_", "smtp_send_dummy_mail_auth"];

/// Whether a restriction tests client certificates, although none can match.
pub(super) fn is_about_absent_certificates(restriction: &str, server: Parameters<'_>) -> bool {
    match restriction {
        "permit_tls_clientcerts" => {
            !asks_for_certificates(server) || server.text("relay_clientcerts").is_empty()
        }
        "permit_tls_all_clientcerts" | "check_ccert_access" => !asks_for_certificates(server),
        _ => false,
    }
}

fn asks_for_certificates(server: Parameters<'_>) -> bool {
    server.is_yes("smtpd_tls_ask_ccert") || server.is_yes("smtpd_tls_req_ccert")
}

fn has_prefix(name: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether a list of hosts has an item that is neither an address nor a network.
fn has_host_names(list: &str) -> bool {
    let mut items = list.split([' ', '\t', ',']).filter(|item| !item.is_empty());
    items.any(|item| cidr::network(item.trim_start_matches('!')).is_none())
}

/// Whether IPv4 is in use, and the parameter `name` is not its wildcard address.
fn binds_ipv4_address(parameters: Parameters<'_>, name: &str) -> bool {
    parameters.text("inet_protocols") != "ipv6" && parameters.text(name) != "0.0.0.0"
}

/// Whether IPv6 is in use, and the parameter `name` is not its wildcard address.
fn binds_ipv6_address(parameters: Parameters<'_>, name: &str) -> bool {
    parameters.text("inet_protocols") != "ipv4" && !matches!(&*parameters.text(name), "::" | "[::]")
}

impl Site<'_> {
    /// Returns the reason why Postfix does the same without a parameter, if that is certain.
    pub(super) fn lack_of_effect(
        &self,
        name: &str,
        parameters: Parameters<'_>,
    ) -> Option<&'static str> {
        let (has_effect, reason) = match name {
            _ if has_prefix(name, &["address_verify_", "unverified_"]) => {
                (self.has_callouts, "no restriction verifies addresses")
            }
            _ if name.starts_with("postscreen_") => {
                (self.runs("postscreen"), "postscreen does not run")
            }
            _ if name.starts_with("qmqpd_") => (self.runs("qmqpd"), "qmqpd does not run"),
            _ if name.starts_with("tlsproxy_") => (self.runs("tlsproxy"), "tlsproxy does not run"),
            _ if name.starts_with("smtpd_sasl_") => {
                (self.is_on_anywhere("smtpd_sasl_auth_enable"), "no service offers logins")
            }
            _ if has_prefix(name, &CLIENT_LOGIN_PREFIXES) => {
                (self.is_on_anywhere("smtp_sasl_auth_enable"), "Postfix logs in nowhere")
            }
            "disable_dns_lookups"
            | "smtp_dns_support_level"
            | "ignore_mx_lookup_error"
            | "smtp_defer_if_no_mx_address_found" => {
                (self.may_use_mx_records(), "all mail goes to a relay host without an MX lookup")
            }
            "smtp_bind_address" | "lmtp_bind_address" => {
                (binds_ipv4_address(parameters, name), "it restricts no connection")
            }
            "smtp_bind_address6" | "lmtp_bind_address6" => {
                (binds_ipv6_address(parameters, name), "it restricts no connection")
            }
            "mailbox_transport_maps"
            | "fallback_transport_maps"
            | "local_delivery_status_filter" => {
                (self.classes.local.is_some(), "mydestination is empty")
            }
            "expand_owner_alias" | "reset_owner_alias" => {
                (self.has_alias_owners(), "no alias has an owner")
            }
            "milter_macro_defaults" => (
                self.any_has_value(&["smtpd_milters", "non_smtpd_milters", "smtpd_milter_maps"]),
                "there are no milters",
            ),
            "internal_mail_filter_classes" => {
                (self.checks_local_content(), "nothing checks the content of local mail")
            }
            "default_filter_nexthop" => {
                (self.any_has_value(&["content_filter"]), "there is no content filter")
            }
            "smtpd_peername_lookup" => {
                (self.may_use_client_names(), "nothing tests the names of clients")
            }
            "unknown_address_tempfail_action"
            | "unknown_helo_hostname_tempfail_action"
            | "reject_tempfail_action" => {
                (self.may_look_up_names(), "no restriction looks up a name")
            }
            _ => (!self.names_empty_tables(name, parameters), "its tables are empty"),
        };
        if has_effect { None } else { Some(reason) }
    }

    /// Whether a translated restriction may verify an address or look up a name in the DNS.
    fn may_look_up_names(&self) -> bool {
        self.has_callouts || self.out.mentions("reject_unknown_") || self.out.mentions("-access=")
    }

    fn checks_local_content(&self) -> bool {
        let checks = [
            "non_smtpd_milters",
            "header_checks",
            "mime_header_checks",
            "nested_header_checks",
            "body_checks",
        ];
        self.any_has_value(&checks)
    }

    /// Whether a parameter that is empty by default names only tables without entries.
    fn names_empty_tables(&self, name: &str, parameters: Parameters<'_>) -> bool {
        let takes_tables = ["_maps", "_checks", "_filter"].iter().any(|end| name.ends_with(end));
        if !takes_tables || default_of(name) != Some("") {
            return false;
        }
        let origin = parameters.origin(name);
        parameters.words(name).iter().all(|spec| {
            let table = table::load(spec, Syntax::Map, &origin, self.directory, self.report);
            table.is_ok_and(|table| table.entries.iter().all(|entry| entry.key == Key::Comment))
        })
    }

    /// Whether a service of `master.cf` runs this program.
    pub(super) fn runs(&self, program: &str) -> bool {
        self.services.iter().any(|service| service.program == program)
    }

    /// Returns the values that a parameter has in `main.cf` and in each service.
    fn values_in_all_services(&self, name: &str) -> Vec<String> {
        let mut values = vec![self.main.text(name)];
        for service in self.services {
            values.push(self.main.with(&service.overrides).text(name));
        }
        values
    }

    fn is_on_anywhere(&self, name: &str) -> bool {
        self.values_in_all_services(name).iter().any(|value| !value.eq_ignore_ascii_case("no"))
    }

    /// Whether one of these parameters has a value in `main.cf` or in any service.
    fn any_has_value(&self, names: &[&str]) -> bool {
        names
            .iter()
            .flat_map(|name| self.values_in_all_services(name))
            .any(|value| !value.is_empty())
    }

    /// Whether any mail may go elsewhere than to a `relayhost` in brackets, which turn off the
    /// lookup of MX records.
    fn may_use_mx_records(&self) -> bool {
        let hops = self.main.words("relayhost");
        let tables = [
            "transport_maps",
            "sender_dependent_relayhost_maps",
            "sender_dependent_default_transport_maps",
        ];
        let class_transports =
            ["default_transport", "relay_transport", "virtual_transport", "local_transport"];
        hops.is_empty()
            || hops.iter().any(|hop| !hop.starts_with('['))
            || self.any_has_value(&tables)
            || self.any_has_value(&["mailbox_transport", "fallback_transport", "content_filter"])
            || class_transports.iter().any(|name| {
                self.main.is_set(name)
                    && !matches!(&*self.main.text(name), "smtp" | "relay" | "error")
            })
    }

    /// Whether a translated restriction, a milter or `mynetworks` may depend on a client's name.
    fn may_use_client_names(&self) -> bool {
        let name_test_markers =
            ["client-access", "_client", "client_name", "reverse_name", "policy-service"];
        name_test_markers.iter().any(|word| self.out.mentions(word))
            || self.any_has_value(&["smtpd_milters"])
            || self.main.is_set("mynetworks")
                && self.values_in_all_services("mynetworks").iter().any(|list| has_host_names(list))
    }
}

//! Options of a transport for the SMTP client.

use std::path::PathBuf;

use kdl::KdlNode;

use crate::{
    language::{
        compiler::Compiler,
        source::{Setting, number},
    },
    limits::{MESSAGES_PER_CONNECTION_MAX, RECIPIENTS_PER_TRANSACTION_MAX},
    route::{Auth, ClientOptions, Tls},
    tables::canonical,
};

pub(super) const WORDS: [&str; 11] = [
    "arc-seal",
    "auth",
    "auth-user",
    "auth-password-file",
    "chunking",
    "connection-max-messages",
    "eight-bit",
    "long-lines",
    "max-recipients",
    "tls-ca-file",
    "via",
];

/// The options of a transport, before they are checked together.
#[derive(Debug, Default)]
pub(super) struct Said {
    options: ClientOptions,
    mechanism: Option<String>,
    user: Option<String>,
    password_file: Option<PathBuf>,
}

impl Said {
    /// Sets one of the options in [`WORDS`]. Returns `None` after it has reported an error.
    pub(super) fn set(&mut self, setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<()> {
        let errors = &mut compiler.errors;
        match setting.name {
            "connection-max-messages" => {
                let entry = setting.value("a number", errors)?;
                let most = number(entry, u64::from(MESSAGES_PER_CONNECTION_MAX), errors)?;
                if most == 0 {
                    errors.at(setting.span, "expected a number of at least 1");
                    return None;
                }
                self.options.connection_max_messages = u32::try_from(most).ok()?;
            }
            "max-recipients" => {
                let entry = setting.value("a number", errors)?;
                let most = number(entry, u64::from(RECIPIENTS_PER_TRANSACTION_MAX), errors)?;
                if most == 0 {
                    errors.at(setting.span, "expected a number of at least 1");
                    return None;
                }
                self.options.max_recipients = u16::try_from(most).ok()?;
            }
            "arc-seal" => {
                let domain = setting.text("a domain that has a DKIM key", errors)?;
                self.options.arc_seal = Some(canonical(domain).into_owned());
            }
            "chunking" => self.options.chunking = setting.flag(errors),
            "eight-bit" => match setting.text("send or bounce", errors)? {
                "send" => self.options.eight_bit_strict = false,
                "bounce" => self.options.eight_bit_strict = true,
                other => errors.unknown(setting.span, "eight-bit", other, ["send", "bounce"]),
            },
            "long-lines" => match setting.text("send or fold", errors)? {
                "send" => self.options.fold_long_lines = false,
                "fold" => self.options.fold_long_lines = true,
                other => errors.unknown(setting.span, "long-lines", other, ["send", "fold"]),
            },
            "auth" => match setting.text("external, plain or xoauth2", errors)? {
                known @ ("external" | "plain" | "xoauth2") => {
                    self.mechanism = Some(known.to_owned());
                }
                other => {
                    errors.unknown(setting.span, "auth", other, ["external", "plain", "xoauth2"]);
                }
            },
            "auth-user" => {
                let user = setting.text("a name", errors)?;
                if user.contains('\0') || user.len() > USER_BYTES_MAX {
                    let what = format!("expected a name of at most {USER_BYTES_MAX} bytes");
                    errors.at(setting.span, what);
                    return None;
                }
                self.user = Some(user.to_owned());
            }
            "auth-password-file" => self.password_file = Some(path(setting, compiler)?),
            "via" => {
                self.options.via = Some(setting.text("the name of a node", errors)?.to_owned())
            }
            "tls-ca-file" => self.options.tls_ca_file = Some(path(setting, compiler)?),
            _ => {}
        }
        Some(())
    }

    /// Checks all options together. Returns `None` after it has reported an error.
    pub(super) fn options(
        self,
        node: &KdlNode,
        tls: Tls,
        compiler: &mut Compiler<'_>,
    ) -> Option<ClientOptions> {
        let mut options = self.options;
        let encrypted = matches!(tls, Tls::Must | Tls::Verify);
        let mut wrong = |what: &str| {
            compiler.errors.at(node.name().span(), what);
            None
        };
        options.auth = match (self.mechanism.as_deref(), self.user, self.password_file) {
            (Some("plain"), Some(user), Some(password_file)) if encrypted => {
                Some(Auth::Plain { user, password_file })
            }
            (Some("xoauth2"), Some(user), Some(grant_file)) if encrypted => {
                Some(Auth::Token { user, grant_file })
            }
            (Some("plain" | "xoauth2"), Some(_), Some(_)) => {
                return wrong(
                    "auth needs tls=\"must\" or tls=\"verify\": passwords and tokens are never sent in plaintext",
                );
            }
            (Some("plain" | "xoauth2"), ..) => {
                return wrong(
                    "auth=\"plain\" and auth=\"xoauth2\" need auth-user and auth-password-file",
                );
            }
            (Some(_), user, None) => Some(Auth::External { identity: user.unwrap_or_default() }),
            (Some(_), _, Some(_)) => {
                return wrong("auth-password-file is for auth=\"plain\" and auth=\"xoauth2\"");
            }
            (None, None, None) => None,
            (None, ..) => return wrong("auth-user and auth-password-file need auth"),
        };
        if options.tls_ca_file.is_some() && tls != Tls::Verify {
            return wrong("tls-ca-file is for tls=\"verify\"");
        }
        Some(options)
    }
}

/// Maximum length of `auth-user`. A longer name would not fit into a command line (RFC 4954 §4.3:
/// 12,288 bytes of base64).
const USER_BYTES_MAX: usize = 1_000;

fn path(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<PathBuf> {
    let path = PathBuf::from(setting.text("a full path", &mut compiler.errors)?);
    if !path.is_absolute() {
        compiler.errors.at(setting.span, "expected an absolute path; each node reads its own file");
        return None;
    }
    Some(path)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crate::{configuration::Configuration, files::POLICY};

    #[test]
    fn long_lines_are_folded_if_the_transport_says_so() {
        let compiled = |option: &str| {
            let policy = format!("routers {{ }}\ntransports {{ smtp \"smtp\" {option} }}");
            let files = BTreeMap::from([(POLICY.to_owned(), policy.into_bytes())]);
            let configuration = Configuration::from_files(&files).map_err(|e| format!("{e:?}"))?;
            let transports = &configuration.routes().routing.transports;
            Ok::<_, String>(transports[0].client.fold_long_lines)
        };
        assert_eq!(compiled(""), Ok(false));
        assert_eq!(compiled("long-lines=\"send\""), Ok(false));
        assert_eq!(compiled("long-lines=\"fold\""), Ok(true));
        assert!(compiled("long-lines=\"cut\"").unwrap_err().contains("long-lines"));
    }
}

//! Compiles the options of a transport for the SMTP client.
//!
//! [`TransportOptions::set`] reads one option at a time. Those for authentication and certificates
//! depend on each other, so they are kept aside until [`TransportOptions::finish`] combines them.

use std::{path::PathBuf, sync::Arc};

use kdl::KdlNode;
use ppsw_mail::{
    canonical,
    smtp::address::{DOMAIN_BYTES_MAX, is_domain, is_literal},
};

use super::positive_number;
use crate::route::destination::LongLines;
use crate::{
    language::{compiler::Compiler, source::Setting},
    limits::{MESSAGES_PER_CONNECTION_MAX, RECIPIENTS_PER_TRANSACTION_MAX},
    rewrite::RuleSet,
    route::{
        Auth, Changes, ClientOptions, IpFamily, NamePatterns, OwnCertificate, PasswordMechanism,
        Tls,
    },
};

/// The port of submission over implicit TLS (RFC 8314 §7.3).
pub(super) const IMPLICIT_TLS_PORT: u16 = 465;

/// The names of the options that this module compiles.
pub(super) const WORDS: [&str; 25] = [
    "arc-seal",
    "auth",
    "auth-by-sender",
    "auth-credentials-file",
    "auth-user",
    "auth-password-file",
    "chunking",
    "connection-max-messages",
    "eight-bit",
    "header-checks",
    "helo-name",
    "ip-family",
    "long-lines",
    "max-recipients",
    "rewrite",
    "socket",
    "source",
    "tls-ca-file",
    "tls-certificate",
    "tls-certificate-file",
    "tls-implicit",
    "tls-key-file",
    "tls-match",
    "utf8",
    "via",
];

const PLAINTEXT_ERROR: &str =
    "auth needs tls=\"must\" or tls=\"verify\": passwords and tokens are never sent in plaintext";

/// The values of `auth`.
#[derive(Clone, Copy, Debug)]
enum Mechanism {
    External,
    Password(PasswordMechanism),
    Token,
}

const MECHANISMS: [(&str, Mechanism); 4] = [
    ("external", Mechanism::External),
    ("plain", Mechanism::Password(PasswordMechanism::PlainOrLogin)),
    ("login", Mechanism::Password(PasswordMechanism::Login)),
    ("xoauth2", Mechanism::Token),
];

const FAMILIES: [(&str, IpFamily); 5] = [
    ("any", IpFamily::Any),
    ("prefer-ipv4", IpFamily::PreferV4),
    ("prefer-ipv6", IpFamily::PreferV6),
    ("ipv4", IpFamily::OnlyV4),
    ("ipv6", IpFamily::OnlyV6),
];

/// The values of `auth-user` and `auth-password-file`.
struct Login {
    user: String,
    /// The file with the password or, for `xoauth2`, with the settings for obtaining a token.
    secret_file: PathBuf,
}

/// The options of a transport, before they are checked together.
#[derive(Debug, Default)]
pub(super) struct TransportOptions {
    options: ClientOptions,
    mechanism: Option<Mechanism>,
    user: Option<String>,
    password_file: Option<PathBuf>,
    credentials_file: Option<PathBuf>,
    by_sender: bool,
    certificate_name: Option<String>,
    certificate_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
}

impl TransportOptions {
    /// Sets one of the options in [`WORDS`]. Returns `None` after it has reported an error.
    pub(super) fn set(&mut self, setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<()> {
        let errors = &mut compiler.errors;
        match setting.name {
            "connection-max-messages" => {
                let limit = positive_number(setting, MESSAGES_PER_CONNECTION_MAX.into(), compiler)?;
                self.options.connection_max_messages = u32::try_from(limit).ok()?;
            }
            "max-recipients" => {
                let limit =
                    positive_number(setting, RECIPIENTS_PER_TRANSACTION_MAX.into(), compiler)?;
                self.options.max_recipients = u16::try_from(limit).ok()?;
            }
            "arc-seal" => {
                let domain = setting.text("a domain that has a DKIM key", errors)?;
                self.options.arc_seal = Some(canonical(domain).into_owned());
            }
            "rewrite" => {
                let entry = setting.value("the name of a rewrite block", errors)?;
                self.changes().rewriting = Some(RuleSet::compile(entry, compiler)?);
            }
            "header-checks" => {
                let names = setting.text("the names of tables", errors)?;
                self.changes().header_checks = Some(compiler.patterns(names, setting.span)?);
            }
            "chunking" => self.options.chunking = setting.flag(errors),
            "eight-bit" => match setting.text("send or bounce", errors)? {
                "send" => self.options.eight_bit_strict = false,
                "bounce" => self.options.eight_bit_strict = true,
                other => errors.unknown(setting.span, "eight-bit", other, ["send", "bounce"]),
            },
            "utf8" => match setting.text("downgrade or bounce", errors)? {
                "downgrade" => self.options.downgrades_utf8 = Some(true),
                "bounce" => self.options.downgrades_utf8 = Some(false),
                other => errors.unknown(setting.span, "utf8", other, ["downgrade", "bounce"]),
            },
            "long-lines" => match setting.text("send, fold or fold-unsigned", errors)? {
                "send" => self.options.long_lines = LongLines::Send,
                "fold" => self.options.long_lines = LongLines::Fold,
                "fold-unsigned" => self.options.long_lines = LongLines::FoldUnsigned,
                other => {
                    let known = ["send", "fold", "fold-unsigned"];
                    errors.unknown(setting.span, "long-lines", other, known);
                }
            },
            "helo-name" => self.options.helo_name = Some(helo_name(setting, compiler)?),
            "socket" => {
                self.options.socket = absolute_path(setting, compiler)?.to_str().map(Arc::from)
            }
            "source" => {
                self.options.source = Some(setting.text("the name of a source", errors)?.to_owned())
            }
            "ip-family" => self.options.ip_family = choice(setting, FAMILIES, compiler)?,
            "via" => {
                self.options.via = Some(setting.text("the name of a node", errors)?.to_owned())
            }
            _ => self.set_auth_or_tls(setting, compiler)?,
        }
        Some(())
    }

    /// Like [`Self::set`], for the options whose names begin with `auth` or `tls`.
    fn set_auth_or_tls(
        &mut self,
        setting: &Setting<'_>,
        compiler: &mut Compiler<'_>,
    ) -> Option<()> {
        let errors = &mut compiler.errors;
        match setting.name {
            "auth" => self.mechanism = Some(choice(setting, MECHANISMS, compiler)?),
            "auth-by-sender" => self.by_sender = setting.flag(errors),
            "auth-credentials-file" => {
                self.credentials_file = Some(absolute_path(setting, compiler)?)
            }
            "auth-user" => {
                let user = setting.text("a name", errors)?;
                if user.contains('\0') || user.len() > USER_BYTES_MAX {
                    let what = format!("expected a name of at most {USER_BYTES_MAX} bytes");
                    errors.at(setting.span, what);
                    return None;
                }
                self.user = Some(user.to_owned());
            }
            "auth-password-file" => self.password_file = Some(absolute_path(setting, compiler)?),
            "tls-certificate" => {
                let name = setting.text("a host name", errors)?;
                if !(name.is_ascii() && is_domain(name)) {
                    let what = format!(
                        "expected a host name in ASCII, found {name:?}; for a path, use tls-certificate-file"
                    );
                    errors.at(setting.span, what);
                    return None;
                }
                self.certificate_name = Some(canonical(name).into_owned());
            }
            "tls-certificate-file" => {
                self.certificate_file = Some(absolute_path(setting, compiler)?)
            }
            "tls-key-file" => self.key_file = Some(absolute_path(setting, compiler)?),
            "tls-implicit" => self.options.implicit_tls = setting.flag(errors),
            "tls-match" => match NamePatterns::parse(setting.text("names", errors)?) {
                Ok(patterns) => self.options.tls_match = Some(Arc::new(patterns)),
                Err(error) => errors.at(setting.span, error.to_string()),
            },
            "tls-ca-file" => self.options.tls_ca_file = Some(absolute_path(setting, compiler)?),
            _ => {}
        }
        Some(())
    }

    /// Returns the transport's changes to messages, which are created on first use.
    pub(super) fn changes(&mut self) -> &mut Changes {
        Arc::make_mut(self.options.changes.get_or_insert_default())
    }

    /// Checks all options together. Returns `None` after it has reported an error.
    pub(super) fn finish(
        self,
        node: &KdlNode,
        tls: Tls,
        compiler: &mut Compiler<'_>,
    ) -> Option<ClientOptions> {
        self.build(tls).map_err(|what| compiler.errors.at(node.name().span(), what)).ok()
    }

    /// Builds the final options, or describes the first conflict among them.
    fn build(mut self, tls: Tls) -> Result<ClientOptions, &'static str> {
        let auth = self.take_auth(tls)?;
        let certificate = self.take_certificate(tls)?;
        self.check_connection_options(tls)?;

        if self.options.changes.as_ref().is_some_and(|it| it.original_recipient.is_some()) {
            // `original-recipient` names the recipient in a header field, which other recipients of
            // the same transaction must not see.
            self.options.max_recipients = 1;
        }
        Ok(ClientOptions { auth, certificate, ..self.options })
    }

    /// Combines `tls-certificate`, `tls-certificate-file` and `tls-key-file`.
    fn take_certificate(&mut self, tls: Tls) -> Result<Option<Arc<OwnCertificate>>, &'static str> {
        let name = self.certificate_name.take();
        if name.is_some() && tls == Tls::Never {
            return Err("tls-certificate has no effect with tls=\"never\"");
        }
        let Some(chain) = self.certificate_file.take() else {
            if self.key_file.is_some() {
                return Err("tls-key-file needs tls-certificate-file");
            }
            return Ok(name.map(OwnCertificate::Named).map(Arc::new));
        };

        if name.is_some() {
            return Err("expected either tls-certificate or tls-certificate-file, not both");
        }
        if tls == Tls::Never {
            return Err("tls-certificate-file has no effect with tls=\"never\"");
        }
        // Without `tls-key-file`, one PEM file holds both the chain and the private key.
        let key = self.key_file.take().unwrap_or_else(|| chain.clone());
        Ok(Some(Arc::new(OwnCertificate::Files { chain, key })))
    }

    /// Checks that the options for connecting suit each other and the level of TLS.
    fn check_connection_options(&self, tls: Tls) -> Result<(), &'static str> {
        // A Unix socket is a path on the delivering node. It cannot be reached through another node
        // (`via`), has no source address, and has no host name to verify a certificate for.
        let needs_host = self.options.via.is_some() || self.options.source.is_some();
        if self.options.socket.is_some() && (needs_host || tls == Tls::Verify) {
            return Err("socket excludes via, source and tls=\"verify\"; use a TCP port for those");
        }
        // The levels below `Must` allow plaintext, which a connection that begins with the TLS
        // handshake cannot fall back to.
        if self.options.implicit_tls && tls < Tls::Must {
            return Err("tls-implicit needs tls=\"must\" or tls=\"verify\"");
        }
        if self.options.tls_ca_file.is_some() && tls != Tls::Verify {
            return Err("tls-ca-file is for tls=\"verify\"");
        }
        if self.options.tls_match.is_some() && tls != Tls::Verify {
            return Err("tls-match is for tls=\"verify\"");
        }
        Ok(())
    }

    /// Combines `auth` and the `auth-*` options. An error says which of them do not go together.
    fn take_auth(&mut self, tls: Tls) -> Result<Option<Auth>, &'static str> {
        if let Some(file) = self.credentials_file.take() {
            return self.listed_auth(file, tls).map(Some);
        }
        if self.by_sender {
            return Err("auth-by-sender needs auth-credentials-file");
        }

        // Without a credentials file, the transport has at most one login for all hosts.
        match self.mechanism {
            None if self.user.is_some() || self.password_file.is_some() => {
                Err("auth-user and auth-password-file need auth")
            }
            None => Ok(None),
            Some(Mechanism::External) if self.password_file.is_some() => {
                Err("auth-password-file is for auth=\"plain\", auth=\"login\" and auth=\"xoauth2\"")
            }
            Some(Mechanism::External) => {
                // EXTERNAL sends no secret, so it does not require TLS. Without `auth-user`, the
                // identity is empty, which asks the host to derive it from the connection.
                Ok(Some(Auth::External { identity: self.user.take().unwrap_or_default() }))
            }
            Some(Mechanism::Password(mechanism)) => {
                let Login { user, secret_file } = self.take_login(tls)?;
                Ok(Some(Auth::Password { user, password_file: secret_file, mechanism }))
            }
            Some(Mechanism::Token) => {
                let Login { user, secret_file } = self.take_login(tls)?;
                Ok(Some(Auth::Token { user, grant_file: secret_file }))
            }
        }
    }

    /// Builds the authentication with the logins that `auth-credentials-file` lists.
    fn listed_auth(&self, file: PathBuf, tls: Tls) -> Result<Auth, &'static str> {
        let Some(Mechanism::Password(mechanism)) = self.mechanism else {
            return Err("auth-credentials-file needs auth=\"plain\" or auth=\"login\"");
        };
        if self.user.is_some() || self.password_file.is_some() {
            return Err(
                "auth-credentials-file replaces auth-user and auth-password-file: remove them",
            );
        }
        // Unlike `take_login`, this allows `tls="may"`, because the transport may also serve hosts
        // that have no entry in the file. Whenever the SMTP client does find an entry, it insists
        // on TLS for that host.
        if tls == Tls::Never {
            return Err(PLAINTEXT_ERROR);
        }
        Ok(Auth::Listed { file, by_sender: self.by_sender, mechanism })
    }

    /// Takes the login for a mechanism that sends a secret, and therefore needs TLS.
    fn take_login(&mut self, tls: Tls) -> Result<Login, &'static str> {
        let (Some(user), Some(secret_file)) = (self.user.take(), self.password_file.take()) else {
            return Err(
                "auth=\"plain\", auth=\"login\" and auth=\"xoauth2\" need auth-user and auth-password-file",
            );
        };
        if tls < Tls::Must {
            return Err(PLAINTEXT_ERROR);
        }
        Ok(Login { user, secret_file })
    }
}

fn helo_name(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<String> {
    let errors = &mut compiler.errors;
    let name = setting.text("a host name", errors)?;
    if !(name.is_ascii() && name.len() <= DOMAIN_BYTES_MAX && (is_domain(name) || is_literal(name)))
    {
        let what = format!("expected a host name in ASCII or [ADDRESS], found {name:?}");
        errors.at(setting.span, what);
        return None;
    }
    Some(name.to_owned())
}

/// Compiles an option whose value is one of the `known` words.
fn choice<T: Copy, const N: usize>(
    setting: &Setting<'_>,
    known: [(&str, T); N],
    compiler: &mut Compiler<'_>,
) -> Option<T> {
    let words = known.map(|(word, _)| word);
    let given = setting.text(&words.join(", "), &mut compiler.errors)?;
    let found = known.iter().find(|(word, _)| *word == given).map(|(_, value)| *value);
    if found.is_none() {
        compiler.errors.unknown(setting.span, setting.name, given, words);
    }
    found
}

/// Maximum length of `auth-user`. A longer name would not fit into a command line (RFC 4954 §4.3:
/// 12,288 bytes of base64).
const USER_BYTES_MAX: usize = 1_000;

fn absolute_path(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<PathBuf> {
    let path = PathBuf::from(setting.text("a full path", &mut compiler.errors)?);
    if !path.is_absolute() {
        compiler.errors.at(setting.span, "expected an absolute path; each node reads its own file");
        return None;
    }
    Some(path)
}

#[cfg(test)]
mod tests {
    use super::{LongLines, OwnCertificate};
    use std::collections::BTreeMap;

    use crate::{configuration::Configuration, files::POLICY};

    #[test]
    fn long_lines_are_folded_if_the_transport_says_so() {
        let compiled = |option: &str| {
            let policy = format!("routers {{ }}\ntransports {{ smtp \"smtp\" {option} }}");
            let files = BTreeMap::from([(POLICY.to_owned(), policy.into_bytes())]);
            let configuration = Configuration::from_files(&files).map_err(|e| format!("{e:?}"))?;
            let transports = &configuration.routes().routing.transports;
            Ok::<_, String>(transports[0].client.long_lines)
        };
        assert_eq!(compiled(""), Ok(LongLines::Send));
        assert_eq!(compiled("long-lines=\"send\""), Ok(LongLines::Send));
        assert_eq!(compiled("long-lines=\"fold\""), Ok(LongLines::Fold));
        assert!(compiled("long-lines=\"cut\"").unwrap_err().contains("long-lines"));
    }

    fn compiled(options: &str) -> Result<(u16, super::ClientOptions), String> {
        let policy = format!("routers {{ }}\ntransports {{ smtp \"smtp\" {options} }}");
        let files = BTreeMap::from([(POLICY.to_owned(), policy.into_bytes())]);
        let configuration = Configuration::from_files(&files).map_err(|e| format!("{e:?}"))?;
        let transport = &configuration.routes().routing.transports[0];
        Ok((transport.port, transport.client.clone()))
    }

    #[test]
    fn defaults_follow_other_options() {
        assert_eq!(compiled(r#"tls="must" tls-implicit=#true"#).unwrap().0, 465);
        assert_eq!(compiled(r#"port=25 tls="must" tls-implicit=#true"#).unwrap().0, 25);
        let files = compiled(r#"tls-certificate-file="/a.pem""#).unwrap().1.certificate.unwrap();
        assert_eq!(*files, OwnCertificate::Files { chain: "/a.pem".into(), key: "/a.pem".into() });
        let named = compiled(r#"tls-certificate="MX.a.example""#).unwrap().1.certificate.unwrap();
        assert_eq!(*named, OwnCertificate::Named("mx.a.example".to_owned()));
    }

    #[test]
    fn options_that_cannot_work_are_refused() {
        for (options, expected) in [
            ("tls-implicit=#true", "tls-implicit needs"),
            (r#"socket="private/lmtp""#, "absolute path"),
            (r#"socket="/run/lmtp" via="first""#, "socket excludes"),
            (r#"tls-key-file="/k""#, "needs tls-certificate-file"),
            (r#"tls="never" tls-certificate-file="/c""#, "has no effect"),
            (r#"tls="never" tls-certificate="a.example""#, "has no effect"),
            (r#"tls-certificate="a.example" tls-certificate-file="/c""#, "not both"),
            (r#"tls-certificate="/c.pem""#, "expected a host name"),
            (r#"tls-certificate-file="c""#, "absolute path"),
            (r#"helo-name="a\r\nRSET""#, "expected a host name"),
            (r#"ip-family="4""#, "ip-family"),
            (r#"auth="login" auth-user="u" auth-password-file="/p""#, "never sent in plaintext"),
            (r#"auth="login" tls="must" auth-user="u""#, "auth-password-file"),
            (r#"auth="plain" tls="never" auth-credentials-file="/p""#, "never sent in plaintext"),
            (r#"auth="plain" auth-user="u" auth-credentials-file="/p""#, "remove them"),
            (r#"auth="xoauth2" auth-credentials-file="/p""#, "auth-credentials-file needs"),
            ("auth-by-sender=#true", "auth-by-sender needs"),
        ] {
            let error = compiled(options).unwrap_err();
            // The report wraps its lines, and then quotes the policy.
            let message = error.split('╭').next().unwrap().replace("\n  │", "");
            assert!(message.contains(expected), "{options}: {error}");
        }
    }
}

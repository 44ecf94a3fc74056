//! Arguments of `ppswctl certificates`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum, builder::NonEmptyStringValueParser as NonEmpty};

use crate::age::duration;

#[derive(Debug, Subcommand)]
pub(crate) enum CertificatesCommand {
    /// Install a certificate on all nodes, without a restart. It overrides their local certificates for the given host names.
    ///
    /// If the host names have TLSA records, the nodes use the new certificate only once it matches those records. If it replaces an
    /// ACME certificate, the cluster stops renewing that certificate.
    Set {
        /// The host names for which the nodes show it. The first one identifies the certificate.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// The certificate, followed by those of its issuers (PEM).
        #[arg(long, value_name = "FILE")]
        cert_file: PathBuf,
        /// Its private key (PEM).
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
        /// Use it at once, even if servers that use DANE would refuse it.
        #[arg(long)]
        force: bool,
    },
    /// Let the cluster order a certificate from a CA (ACME), and renew it from then on.
    ///
    /// Repeat the command to change the settings, or to try again at once after an error.
    Order(Box<CertificateOrder>),
    /// List the certificates of the cluster, with their renewals and errors.
    ///
    /// A certificate is `active`, `ordering`, `waiting` (for matching TLSA records), `failed` (its last order failed), or `expired`.
    List,
    /// Remove a certificate and stop renewing it. The nodes return to their local certificates.
    ///
    /// The command refuses if one of the certificate's names has TLSA records, or if the DNS gives no answer.
    Remove {
        /// The first name of the certificate.
        #[arg(value_parser = NonEmpty::new())]
        name: String,
        /// Remove it even if servers that use DANE might refuse the nodes' local certificates.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Challenge {
    /// The CA must reach a node on port 80 of each name.
    #[value(name = "http-01")]
    Http,
    /// The `acme_dns_command` of ppswd.toml publishes a TXT record for each name.
    #[value(name = "dns-01")]
    Dns,
}

#[derive(Debug, Args)]
pub(crate) struct CertificateOrder {
    /// The host names of the certificate. The first one identifies it.
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// The ACME directory of the CA.
    #[arg(long, value_name = "URL")]
    pub(crate) directory: String,
    /// Agree to the CA's terms of service.
    #[arg(long, required = true)]
    pub(crate) agree_tos: bool,
    /// The way in which the CA validates the names.
    #[arg(long, value_name = "TYPE", default_value = "http-01")]
    pub(crate) challenge: Challenge,
    /// The mail address that the CA gets for a new account.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) contact: Option<String>,
    /// The key identifier for external account binding.
    #[arg(long, value_name = "ID", requires = "eab_key_file", value_parser = NonEmpty::new())]
    pub(crate) eab_id: Option<String>,
    /// The MAC key for external account binding (base64url).
    #[arg(long, value_name = "FILE", requires = "eab_id")]
    pub(crate) eab_key_file: Option<PathBuf>,
    /// CA certificates to trust for the directory's server, instead of the public CAs.
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Have this private key certified (PEM, PKCS #8) [default: the key that the cluster has, or a new one].
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// Replace the private key.
    #[arg(long, conflicts_with = "key_file")]
    pub(crate) new_key: bool,
    /// Renew this long before the certificate expires [default: a third of its lifetime].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) renew_before: Option<Duration>,
}

//! The keys that all runs of a site share. One certificate serves the node and all other hosts.

use std::{fs, path::Path, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD};
use ppsw_tests::client::ClientIdentity;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair,
    PKCS_RSA_SHA256, PublicKeyData,
};
use regex::Regex;
use rustls::{
    ServerConfig, crypto::aws_lc_rs, pki_types::PrivateKeyDer, server::NoServerSessionStorage,
};
use tokio_rustls::TlsAcceptor;

use crate::policy::Policy;

pub(crate) struct Keys {
    ca: String,
    certificate: Certificate,
    key: KeyPair,
    dkim: KeyPair,
}

impl Keys {
    pub(super) fn new(host_names: Vec<String>) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "Test CA");
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(host_names).unwrap().signed_by(&key, &ca).unwrap();
        let dkim = KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap();
        Self { ca: ca.pem(), certificate, key, dkim }
    }

    pub(super) fn dkim_record(&self) -> String {
        format!("v=DKIM1; k=rsa; p={}", STANDARD.encode(self.dkim.subject_public_key_info()))
    }

    /// Writes the DKIM key, the CA, and a certificate for each personality into the folder of a run.
    pub(crate) fn write(&self, run: &Path, policy: &Policy) {
        let certs = run.join("certs");
        fs::create_dir(&certs).unwrap();
        fs::write(run.join("dkim.pem"), self.dkim.serialize_pem()).unwrap();
        fs::write(certs.join("clients.pem"), &self.ca).unwrap();
        let personality = Regex::new(r#" name="?([a-z0-9.-]+)"#).unwrap();
        for found in personality.captures_iter(&policy.text()) {
            let name = &found[1];
            fs::write(certs.join(format!("{name}.pem")), self.certificate.pem()).unwrap();
            fs::write(certs.join(format!("{name}.key")), self.key.serialize_pem()).unwrap();
        }
    }

    pub(crate) fn own(&self) -> ClientIdentity {
        (self.certificate.der().clone(), PrivateKeyDer::Pkcs8(self.key.serialize_der().into()))
    }

    pub(super) fn acceptor(&self) -> TlsAcceptor {
        let (certificate, key) = self.own();
        let provider = Arc::new(aws_lc_rs::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .unwrap();
        // Whether a session is resumed would depend on the order of the connections.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        TlsAcceptor::from(Arc::new(config))
    }
}

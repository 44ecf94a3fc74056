//! The wire and disk formats: code generated from `proto/*.proto` by `cargo run -p ppsw-generate`.
//!
//! It must not know any other crate of ours.

#[allow(clippy::all, unreachable_pub, unused_qualifications, reason = "generated")]
/// Entries of a spool partition.
pub mod queue {
    include!("generated/ppsw.queue.v1.rs");
}

#[allow(clippy::all, unreachable_pub, unused_qualifications, reason = "generated")]
/// Consensus between nodes, and its small state on disk.
pub mod raft {
    include!("generated/ppsw.raft.v1.rs");
}

#[allow(clippy::all, unreachable_pub, unused_qualifications, reason = "generated")]
/// Metrics and traces for collectors of OpenTelemetry.
pub mod otlp {
    include!("generated/ppsw.otlp.v1.rs");
}

/// The control plane: control group and services.
pub mod control {
    #![allow(clippy::all, unreachable_pub, unused_qualifications, reason = "generated code")]
    #![allow(clippy::use_self, clippy::unwrap_used, reason = "generated code")]

    include!("generated/ppsw.control.v1.rs");

    /// Each call of the service `Admin`, with the role that it declares.
    pub const NEEDED_ROLES: &[(&str, NeededRole)] = include!("generated/roles.rs");

    impl Member {
        /// Returns the configured name of a node, or `node-N` if it has not announced one.
        #[must_use]
        pub fn known_as(&self) -> &str {
            if self.host_name.is_empty() { &self.name } else { &self.host_name }
        }
    }

    // These messages contain secrets, which their `Debug` output leaves out.

    impl std::fmt::Debug for SetHttpsRequest {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("SetHttpsRequest")
                .field("domain", &self.domain)
                .field("url", &self.url)
                .field("user", &self.user)
                .finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for AddDkimRequest {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("AddDkimRequest")
                .field("domain", &self.domain)
                .field("selector", &self.selector)
                .finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for StoredSecrets {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("StoredSecrets").finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for OpenPathSecret {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("OpenPathSecret").field("number", &self.number).finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for OpenGrantReply {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("OpenGrantReply").field("serial", &self.serial).finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for CloseGrantRequest {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("CloseGrantRequest").field("id", &self.id).finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for SetCertificateRequest {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("SetCertificateRequest")
                .field("names", &self.names)
                .finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for OrderCertificateRequest {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("OrderCertificateRequest")
                .field("settings", &self.settings)
                .finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for Webhook {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("Webhook")
                .field("application", &self.application)
                .finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for ChangeApplicationReply {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("ChangeApplicationReply")
                .field("application", &self.application)
                .finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for OpenDkimKey {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("OpenDkimKey")
                .field("domain", &self.domain)
                .field("selector", &self.selector)
                .finish_non_exhaustive()
        }
    }
}

#[cfg(test)]
mod released;

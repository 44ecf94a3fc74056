//! Makes users who do not exist look like real ones in SCRAM, which shows anybody a user's salt and
//! iteration count (RFC 5802 §5.1).

use std::collections::BTreeMap;

use aws_lc_rs::{digest, hmac};

use crate::{configuration::Configuration, tables::Tables};

const TABLE: &str = "users/passwd";

/// The material for the challenge to a user without a SCRAM hash. It is the same on every node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decoy {
    /// Unpredictable bytes for the salt.
    pub seed: Vec<u8>,
    /// The hash of a real user, whose iteration count and salt length are to be copied.
    pub model: String,
}

/// The SCRAM hashes of one version of the password table.
#[derive(Debug)]
pub(crate) struct Models {
    /// One hash for each pair of iteration count and salt length, with its number of users.
    forms: Vec<(String, u64)>,
    /// Stands in for the cluster's secret until there is one.
    digest: Vec<u8>,
}

impl Models {
    fn from_tables(tables: &Tables) -> Self {
        let mut forms = BTreeMap::new();
        let mut digest = digest::Context::new(&digest::SHA256);
        for (_, hash, _) in tables.entries(TABLE) {
            let fields = hash.strip_prefix("{SCRAM-SHA-256}").and_then(|it| it.split_once(','));
            let Some((iterations, rest)) = fields else { continue };
            // The salt is in Base64, and ends at its padding or at the next field.
            let salt_length = rest.find([',', '=']);
            let (_, users) =
                forms.entry((iterations, salt_length)).or_insert_with(|| (hash.to_owned(), 0));
            *users += 1;
            digest.update(hash.as_bytes());
        }
        Self { forms: forms.into_values().collect(), digest: digest.finish().as_ref().to_vec() }
    }

    /// Maps the uniformly distributed number `random` to a hash, so that each form is as common as
    /// among real users. A small change of the table changes the choice for few names.
    fn choose(&self, random: u16) -> Option<&str> {
        let users: u64 = self.forms.iter().map(|(_, users)| users).sum();
        let position = (users * u64::from(random)) >> u16::BITS;
        let mut cumulative_users = 0;
        for (hash, count) in &self.forms {
            cumulative_users += count;
            if position < cumulative_users {
                return Some(hash);
            }
        }
        None
    }
}

impl Configuration {
    /// Returns the decoy for a user name. All spellings that the password table treats as one name
    /// get the same one, as they would for a real user.
    #[must_use]
    pub fn scram_decoy(&self, user: &str) -> Decoy {
        let definitions = &self.definitions;
        let models =
            definitions.scram_models.get_or_init(|| Models::from_tables(&definitions.tables));
        let secret = definitions.return_paths.get().and_then(|paths| paths.derive("SCRAM decoys"));
        let key = hmac::Key::new(hmac::HMAC_SHA512, secret.as_ref().unwrap_or(&models.digest));

        // A real user has the same salt under their name and their address.
        let address = ppsw_mail::AddrSpec::new(user);
        let is_ours = self.routes().is_user_domain(&address.canonical_domain());
        let user = if is_ours { address.local() } else { user };

        let tag = hmac::sign(&key, definitions.tables.key(TABLE, user).as_bytes());
        let Some((random, seed)) = tag.as_ref().split_first_chunk() else {
            return Decoy::default();
        };
        let model = models.choose(u16::from_be_bytes(*random)).unwrap_or_default();
        Decoy { seed: seed.to_vec(), model: model.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ppsw_base::SystemClock;

    use super::*;
    use crate::{
        files::POLICY,
        return_path::{PathSecret, ReturnPaths},
    };

    fn node(secret: &[u8], iterations: &[u32]) -> Arc<Configuration> {
        let key = format!("{}=", "A".repeat(43));
        let line = |(n, count)| format!("u{n} {{SCRAM-SHA-256}}{count},c2FsdA==,{key},{key}\n");
        let users: String = iterations.iter().enumerate().map(line).collect();
        let files = [(POLICY, "qualify_domain \"d.example\"\n".to_owned()), (TABLE, users)];
        let files = files.map(|(name, text)| (name.to_owned(), text.into_bytes()));
        let configuration = Configuration::from_files(&files.into()).unwrap();
        let paths = ReturnPaths::new(Arc::new(SystemClock));
        paths.set(vec![PathSecret::new(1, secret)]);
        configuration.set_return_paths(paths);
        configuration
    }

    #[test]
    fn decoy_depends_only_on_the_name_and_the_secret() {
        let seed = |secret, iterations, user| node(secret, iterations).scram_decoy(user).seed;
        let first = seed(b"one", &[4_096], "nobody");
        assert_eq!(first, seed(b"one", &[4_096, 4_096], "NoBody"));
        assert_ne!(first, seed(b"one", &[4_096], "other"));
        assert_ne!(first, seed(b"two", &[4_096], "nobody"));
    }

    #[test]
    fn decoys_have_the_iteration_counts_of_real_users() {
        let node = node(b"one", &[5_000, 5_000, 5_000, 9_000]);
        let models = (0..400).map(|n| node.scram_decoy(&format!("x{n}")).model);
        let rare = models.filter(|model| model.contains("}9000,")).count();
        assert!((60..140).contains(&rare), "{rare}");
    }
}

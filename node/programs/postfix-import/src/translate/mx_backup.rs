//! Finds out whether `permit_mx_backup`, which has no equivalent, decides about any mail.
//!
//! It permits the site's own domains, and other domains whose MX records name the server. A
//! recipient must pass both the relay and the recipient restrictions, so the other list may refuse
//! those other domains anyway.

use super::{restrictions::Context, site::Site};
use crate::read::text::words;

const LISTS: [&str; 2] = ["smtpd_relay_restrictions", "smtpd_recipient_restrictions"];

impl Site<'_> {
    /// Whether all mail for other domains that reaches `permit_mx_backup` in the list `text` is
    /// refused by the other list. If so, this adds a note.
    pub(super) fn is_mx_backup_overruled(&self, text: &str, context: Context<'_>) -> bool {
        let other = match LISTS {
            [this, other] | [other, this] if this == context.name => other,
            _ => return false,
        };
        let own_words = words(text);
        let earlier: Vec<&str> =
            own_words.into_iter().take_while(|word| *word != "permit_mx_backup").collect();
        let has_logins = context.parameters.is_yes("smtpd_sasl_auth_enable");

        for word in words(&self.restriction_list(context.parameters, other)) {
            match word {
                "reject_unauth_destination" | "defer_unauth_destination" => {
                    let what = format!(
                        "{}: permit_mx_backup lets no mail for other domains in, because {other} does not",
                        context.name
                    );
                    self.report.note(context.origin, &what, "It became permit_auth_destination.");
                    return true;
                }
                "permit_auth_destination" => {}
                "permit_sasl_authenticated" if !has_logins => {}
                // The clients that these permit must not reach `permit_mx_backup`.
                "permit_mynetworks" | "permit_sasl_authenticated" if earlier.contains(&word) => {}
                _ if word.starts_with("reject_") => {}
                _ => return false,
            }
        }
        false
    }
}

//! Recognizes the people whom an export lists although they should get no mail.

use crate::{
    delimited::Row,
    heading::{Names, letters},
    report::quoted,
};

/// The states in which a person should get no mail, reduced to their letters in lower case.
const INACTIVE: [&str; 36] = [
    "archived",
    "banned",
    "blacklisted",
    "blocked",
    "bounce",
    "bounced",
    "bouncing",
    "canceled",
    "cancelled",
    "cleaned",
    "complained",
    "declined",
    "deleted",
    "disabled",
    "donotcontact",
    "donotemail",
    "donotmail",
    "expired",
    "hardbounce",
    "inactive",
    "invited",
    "left",
    "noemail",
    "nomail",
    "nonsubscribed",
    "notsubscribed",
    "optedout",
    "optout",
    "pending",
    "rejected",
    "removed",
    "suppressed",
    "suspended",
    "unconfirmed",
    "unsubscribe",
    "unsubscribed",
];

/// Names of a column with states, besides those that contain `status`.
const STATE: [&str; 7] = [
    "state",
    "delivery",
    "emaildelivery",
    "emailpreference",
    "membership",
    "reception",
    "subscription",
];

/// Names of a column that says "no" for people who should get no mail.
const ACTIVE: [&str; 4] = ["active", "subscribed", "optin", "optedin"];

const YES: [&str; 5] = ["yes", "y", "true", "1", "x"];
const NO: [&str; 4] = ["no", "n", "false", "0"];

fn is_one_of(cell: &str, words: &[&str]) -> bool {
    words.iter().any(|word| cell.eq_ignore_ascii_case(word))
}

fn begins_with_inactive_state(cell: &str) -> bool {
    let state = letters(cell);
    INACTIVE.iter().any(|word| state.starts_with(word))
}

/// Whether a cell is nothing but an inactive state. Without a heading, anything longer may be a
/// name.
pub(super) fn is_inactive(cell: &str) -> bool {
    INACTIVE.contains(&letters(cell).as_str())
}

pub(super) fn explanation(who: &str, state: &str) -> String {
    format!("{} is left out, because the row says {}", quoted(who), quoted(state))
}

/// The columns that say whether a person gets mail. Each list is in ascending order.
pub(super) struct StatusColumns {
    /// Columns such as "Status", whose cells name a state.
    states: Vec<usize>,
    /// Columns such as "Unsubscribed", in which "yes" forbids mail.
    inactive: Vec<usize>,
    /// Columns such as "Active", in which "no" forbids mail.
    active: Vec<usize>,
}

impl StatusColumns {
    pub(super) fn recognize(names: &Names) -> Self {
        Self {
            states: names.matching(|name| name.contains("status") || STATE.contains(&name)),
            inactive: names.columns_named(&INACTIVE),
            active: names.columns_named(&ACTIVE),
        }
    }

    /// Returns the column which says that the person in a row should get no mail.
    pub(super) fn column_forbidding_mail(&self, row: &Row) -> Option<usize> {
        let (column, _) =
            row.filled_cells().find(|(column, cell)| self.forbids_mail(*column, cell))?;
        Some(column)
    }

    fn forbids_mail(&self, column: usize, cell: &str) -> bool {
        self.states.binary_search(&column).is_ok() && begins_with_inactive_state(cell)
            || self.inactive.binary_search(&column).is_ok() && is_one_of(cell, &YES)
            || self.active.binary_search(&column).is_ok() && is_one_of(cell, &NO)
    }
}

//! Recognizes the people whom an export lists although they should get no mail.

use crate::{delimited::Row, heading::Names, report::quoted};

/// The states of such people, with only their letters.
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

/// Names of a column that says "no" for such people.
const ACTIVE: [&str; 4] = ["active", "subscribed", "optin", "optedin"];

fn letters(text: &str) -> String {
    text.chars().filter(|c| c.is_alphabetic()).flat_map(char::to_lowercase).collect()
}

/// Whether a cell is nothing but such a state. Without a heading, anything longer may be a name.
pub(super) fn is_inactive(cell: &str) -> bool {
    INACTIVE.contains(&letters(cell).as_str())
}

pub(super) fn explanation(who: &str, state: &str) -> String {
    format!("{} is left out, because the row says {}", quoted(who), quoted(state))
}

/// The columns that say whether a person gets mail. Each list is in ascending order.
pub(super) struct StatusColumns {
    states: Vec<usize>,
    /// Such as "Unsubscribed", with yes or no.
    inactive: Vec<usize>,
    active: Vec<usize>,
}

impl StatusColumns {
    pub(super) fn of(names: &Names) -> Self {
        Self {
            states: names.matching(|name| name.contains("status") || STATE.contains(&name)),
            inactive: names.all(&INACTIVE),
            active: names.all(&ACTIVE),
        }
    }

    /// Returns the column which says that the person in a row should get no mail.
    pub(super) fn objection(&self, row: &Row) -> Option<usize> {
        let objects = |(column, cell): &(usize, &str)| {
            let is_in = |columns: &[usize]| columns.binary_search(column).is_ok();
            let says = |words: &[&str]| words.iter().any(|word| cell.eq_ignore_ascii_case(word));
            let has_state = || {
                let state = letters(cell);
                INACTIVE.iter().any(|word| state.starts_with(word))
            };
            is_in(&self.states) && has_state()
                || is_in(&self.inactive) && says(&["yes", "y", "true", "1", "x"])
                || is_in(&self.active) && says(&["no", "n", "false", "0"])
        };
        row.filled().find(objects).map(|(column, _)| column)
    }
}

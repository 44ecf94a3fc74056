//! Checks the mail at the sink for proof that a server has done all its work. Otherwise, a mistake
//! in a configuration could make a server look fast.

use std::collections::BTreeMap;

use super::{
    dkim::{self, Fields, Key},
    mail::{Mail, Message},
    sink::Delivery,
    world::{self, DOMAINS, SITE},
};
use crate::sink::ID_FIELD;

/// Checks each delivery, and that each recipient got its message once on each of the `days`.
pub(super) fn all(
    deliveries: &[Delivery],
    mail: &Mail,
    days: usize,
    key: &Key,
) -> Result<(), String> {
    let messages: Vec<&Message> = mail.messages().collect();
    let mut copies = BTreeMap::new();
    for (number, message) in messages.iter().enumerate() {
        copies.extend(message.recipients.iter().map(|recipient| ((number, recipient), 0)));
    }
    for delivery in deliveries {
        let fault = |fault: &str| format!("{fault}:\n{}", delivery.header);
        let fields = Fields::parse(&delivery.header);
        let number = fields.all(ID_FIELD).first().and_then(|id| id.parse::<usize>().ok());
        let number = number.filter(|number| *number < messages.len());
        let number = number.ok_or_else(|| fault("nobody has sent this message"))?;
        one(delivery, &fields, messages[number], key).map_err(|text| fault(&text))?;
        for recipient in &delivery.recipients {
            let count = copies.get_mut(&(number, recipient));
            *count.ok_or_else(|| fault(&format!("{recipient} is not a recipient")))? += 1;
        }
    }
    let wrong: Vec<_> = copies.into_iter().filter(|(_, count)| *count != days).collect();
    let Some(((number, recipient), count)) = wrong.first() else { return Ok(()) };
    Err(format!(
        "{} recipients have too few or too many copies: {recipient} got message {number} {count} \
         times instead of {days}",
        wrong.len()
    ))
}

/// Checks a delivery of `message`.
pub(super) fn one(
    delivery: &Delivery,
    fields: &Fields,
    message: &Message,
    key: &Key,
) -> Result<(), String> {
    if !delivery.tls {
        return Err("a message arrived without TLS".to_owned());
    }
    if delivery.body_bytes != message.body_bytes {
        return Err(format!("a body of {} bytes has {}", message.body_bytes, delivery.body_bytes));
    }
    let other = (1..=DOMAINS).find(|number| world::next_hop(*number) == delivery.hop);
    let domain = format!("@{}", other.map_or_else(|| SITE.to_owned(), world::domain));
    if let Some(stray) = delivery.recipients.iter().find(|address| !address.ends_with(&domain)) {
        return Err(format!("the mail for {stray} went to the host of {domain}"));
    }
    let signatures = fields.all(dkim::FIELD);
    if message.incoming {
        let results = fields.all("authentication-results").join(" ");
        for pass in ["spf=pass", "dkim=pass", "dmarc=pass"] {
            if !results.split([' ', ';']).any(|word| word == pass) {
                return Err(format!("incoming mail has no Authentication-Results with {pass}"));
            }
        }
    } else if !signatures.iter().any(|one| key.verifies(one, fields, SITE, &message.body_hash)) {
        return Err("outgoing mail has no valid DKIM-Signature".to_owned());
    }
    // An incoming message has the signature of its author, and must not get one of the site.
    match signatures.len() {
        1 => Ok(()),
        count => Err(format!("a message has {count} signatures instead of one")),
    }
}

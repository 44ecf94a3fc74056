//! Saves the changes that [`membership`] makes to the tables of a list.

use ppsw_lists::membership::{self, BOUNCES, MEMBERS};

use crate::{
    cluster::WriteError,
    draft::Draft,
    rights::{Kind, ManagedObject},
    session::User,
    site::Site,
};

/// How often a change is tried if others change the same list.
const TRIES: usize = 5;

/// Applies a change and saves it. Starts again if somebody else has changed the list meanwhile.
async fn save<T>(
    site: &Site,
    list: &str,
    by: &str,
    tables: &[&str],
    change: impl Fn(&mut Draft) -> T + Send,
) -> Result<T, String> {
    let subject = ManagedObject { kind: Kind::List, name: list.to_owned() };
    for _ in 0..TRIES {
        let mut draft =
            Draft::open(site, &subject, tables).await.map_err(|error| error.to_string())?;
        let result = change(&mut draft);
        if draft.changes().is_empty() {
            return Ok(result);
        }
        match draft.save(site, &User::program(by.to_owned()), None).await {
            Ok(_) => return Ok(result),
            Err(WriteError::Changed) => {}
            Err(error) => return Err(error.to_string()),
        }
    }
    Err(WriteError::Changed.to_string())
}

/// Adds an address to the members, or removes it.
///
/// # Errors
/// Why it did not work. It may work later.
pub async fn set_member(
    site: &Site,
    list: &str,
    address: &str,
    is_member: bool,
) -> Result<(), String> {
    let change = |draft: &mut Draft| membership::set_member(draft, address, is_member);
    save(site, list, address, &[MEMBERS], change).await
}

/// Counts bounces of members. Returns those who are now suspended: their lines become comments.
///
/// # Errors
/// Why they were not counted. It may work later.
pub async fn count_bounces(
    site: &Site,
    list: &str,
    addresses: &[String],
) -> Result<Vec<String>, String> {
    let now_ms = site.cluster.now_ms();
    let change = |draft: &mut Draft| membership::count_bounces(draft, addresses, now_ms);
    save(site, list, "bounces", &[MEMBERS, BOUNCES], change).await
}

//! The requests with which an application looks after its own suppressions.

use data_encoding::BASE32_DNSSEC;
use percent_encoding::percent_decode_str;
use ppsw_base::UnixMs;
use ppsw_mail::{AddrSpec, message::date::rfc3339};
use ppsw_policy::accounts::Suppression;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::ApiError;
use crate::Applications;

const PAGE_DEFAULT: usize = 20;
const PAGE_MAX: usize = 100;

/// An id encodes its address, so it needs no index, and is the same when a request is repeated.
fn id_of(address: &str) -> String {
    BASE32_DNSSEC.encode(AddrSpec::new(address).key().as_bytes())
}

fn address_of(id_or_address: &str) -> String {
    let decoded = BASE32_DNSSEC.decode(id_or_address.as_bytes()).ok();
    decoded.and_then(|it| String::from_utf8(it).ok()).unwrap_or_else(|| id_or_address.to_owned())
}

fn to_json(suppression: &Suppression) -> Value {
    json!({
        "object": "suppression",
        "id": id_of(&suppression.address),
        "email": suppression.address,
        "origin": suppression.origin.name(),
        "source_id": Some(&suppression.source).filter(|id| !id.is_empty()),
        "created_at": rfc3339(UnixMs(suppression.created_ms)),
    })
}

impl Applications {
    pub(super) async fn answer_add(&self, name: &str, body: &[u8]) -> Result<Value, ApiError> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields, expecting = "an object with `email`")]
        struct Wanted {
            email: Option<String>,
        }

        let Wanted { email } = serde_json::from_slice(body)?;
        let address = email.ok_or_else(|| ApiError::missing("email"))?;
        let suppression = self.manual_suppression(&address).map_err(ApiError::invalid)?;
        let id = id_of(&suppression.address);
        self.suppress(name, suppression).await?;
        Ok(json!({"object": "suppression", "id": id}))
    }

    pub(super) async fn answer_list(&self, name: &str, query: &str) -> Result<Value, ApiError> {
        let (mut limit, mut after) = (PAGE_DEFAULT, String::new());
        for (parameter, value) in url::form_urlencoded::parse(query.as_bytes()) {
            match (&*parameter, value.parse()) {
                ("limit", Ok(number @ 1..=PAGE_MAX)) => limit = number,
                ("after", _) => after = address_of(&value),
                _ => {
                    return Err(ApiError::invalid(format!(
                        "Expected `after`, or a `limit` from 1 to {PAGE_MAX}, found {parameter}={value}."
                    )));
                }
            }
        }
        let (page, has_more) = self.suppressions_after(name, after, limit).await;
        let data = Vec::from_iter(page.iter().map(to_json));
        Ok(json!({"object": "list", "has_more": has_more, "data": data}))
    }

    pub(super) fn answer_get(&self, name: &str, segment: &str) -> Result<Value, ApiError> {
        self.find_suppression(name, segment).map(|found| to_json(&found))
    }

    pub(super) async fn answer_delete(&self, name: &str, segment: &str) -> Result<Value, ApiError> {
        let address = self.find_suppression(name, segment)?.address;
        let id = id_of(&address);
        self.edit_table(name, format!("application {name}"), Vec::new(), vec![address]).await?;
        Ok(json!({"object": "suppression", "id": id, "deleted": true}))
    }

    fn find_suppression(&self, name: &str, segment: &str) -> Result<Suppression, ApiError> {
        let address = address_of(&percent_decode_str(segment).decode_utf8_lossy());
        Suppression::find(self.configuration().tables(), name, &address)
            .ok_or_else(|| ApiError::not_found(format!("{address:?} is not suppressed.")))
    }
}

//! Reports about mail: delivery status notifications, and the reports of DMARC and TLS in both
//! directions.

pub(crate) mod attachment;
pub mod dmarc;
pub(crate) mod dsn;
pub mod events;
pub(crate) mod incoming;
pub mod lost_bounces;
pub mod own_mail;
mod postponed;
pub mod tls;
pub(crate) mod waiting;

//! Reports about mail: delivery status notifications, and the reports of DMARC and TLS in both directions.

pub(crate) mod attachment;
pub(crate) mod dmarc;
pub(crate) mod dsn;
pub(crate) mod incoming;
pub(crate) mod own_mail;
pub(crate) mod tls;

//! `soft-bounce`: a standing rule that turns rejections and bounces into deferrals.

use std::fmt;

use ppsw_base::{levels::REHEARSAL_LEVEL, units::millis};
use ppsw_control::state::require_level;
use ppsw_proto::control::{AddStandingRequest, CancelStandingRequest};
use serde::Serialize;

use crate::{
    Failure,
    address::Admin,
    args::SoftBounce,
    status::{self, SoftBounceRule},
};

/// Turns soft bounce on for the given duration, or off if there is none.
pub(crate) async fn run(
    admin: &mut Admin,
    options: SoftBounce,
    as_json: bool,
) -> Result<(), Failure> {
    // All nodes must support the feature, because an older one would mistake the request for one
    // about the suspension of a destination.
    let settings = status::ask(admin).await?.settings.unwrap_or_default();
    require_level(&settings, REHEARSAL_LEVEL).map_err(Failure::Refused)?;
    let rule = match options.duration {
        Some(duration) => {
            let duration_ms = millis(duration);
            let reason = options.reason;
            let request =
                AddStandingRequest { soft_bounce: true, reason, duration_ms, ..Default::default() };
            Some(admin.add_standing(request).await?.into_inner())
        }
        None => {
            admin
                .cancel_standing(CancelStandingRequest { soft_bounce: true, ..Default::default() })
                .await?;
            None
        }
    };
    let report = Switched { soft_bounce: rule.as_ref().map(SoftBounceRule::new) };
    crate::print(&report, as_json);
    Ok(())
}

#[derive(Serialize)]
struct Switched<'a> {
    soft_bounce: Option<SoftBounceRule<'a>>,
}

impl fmt::Display for Switched<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.soft_bounce {
            Some(rule) => write!(f, "{rule}"),
            None => {
                writeln!(f, "soft bounce has ended: rejections and bounces are permanent again")
            }
        }
    }
}

//! Refreshes the tables with `refresh_on_miss` before a key that they lack makes a queued address
//! fail, for example a new member of an alias.
//!
//! The wait counts as a slow lookup, so the other addresses of the message go ahead without it.

use std::{collections::HashSet, sync::Arc};

use ppsw_mail::message::Status;
use ppsw_policy::{
    Configuration,
    dns::Dns,
    route::{MessageContext, QueuedRecipient, RouteResult, Target, route_recipients},
};
use ppsw_soft_state::refresh::{Inquiry, Refresher, WAIT_MAX};

/// The recipients of a queued message, and all that routers need besides a configuration.
pub(crate) struct Request<'a> {
    pub(crate) dns: &'a dyn Dns,
    pub(crate) context: &'a MessageContext<'a>,
    pub(crate) recipients: &'a [QueuedRecipient<'a>],
}

/// The targets of each recipient, and the tables that could change a failure among them.
struct Routed {
    targets: Vec<Vec<Target>>,
    missed_tables: Vec<Arc<str>>,
}

const fn fails(target: &Target) -> bool {
    matches!(target.result, RouteResult::Fail(_))
}

impl Request<'_> {
    /// Routes like [`route_recipients`], but fails an address only if the tables that it misses are
    /// fresh. `configuration` is that of the attempt.
    pub(crate) async fn route(
        &self,
        refresher: &Refresher,
        configuration: &Arc<Configuration>,
    ) -> Vec<Vec<Target>> {
        let mut routed = self.route_with(configuration).await;
        if routed.missed_tables.is_empty() {
            return routed.targets;
        }

        let first_failures: HashSet<String> =
            routed.targets.iter().flatten().filter(|it| fails(it)).map(Target::key).collect();
        let mut inquiry = Inquiry::new(format!("{:?}", self.context.id), WAIT_MAX);
        let mut used = Arc::clone(configuration);
        while !inquiry.settles(&routed.missed_tables) {
            let refreshed = refresher.refresh(&mut inquiry, &routed.missed_tables, None).await;
            let current = refresher.current();
            if !Arc::ptr_eq(&used, &current) {
                routed = self.route_with(&current).await;
                used = current;
            }
            if let Err(why) = refreshed
                && !inquiry.settles(&routed.missed_tables)
            {
                routed.defer_failures(&why.to_string(), &HashSet::new());
                break;
            }
        }
        // The attempt judges failures by the grace period of its own configuration. Those that only
        // a newer one causes are left to the next attempt.
        routed.defer_failures("the tables have changed during this attempt", &first_failures);
        routed.targets
    }

    async fn route_with(&self, configuration: &Configuration) -> Routed {
        let routes = configuration.routes();
        let routing = Box::pin(route_recipients(routes, self.dns, self.context, self.recipients));
        let (targets, misses) = configuration.tables().watch_async(routing).await;
        let has_failure = targets.iter().flatten().any(fails);
        let missed_tables = if has_failure { misses.to_refresh() } else { Vec::new() };
        Routed { targets, missed_tables }
    }
}

impl Routed {
    /// Defers the targets that fail, except those with these keys.
    fn defer_failures(&mut self, why: &str, except: &HashSet<String>) {
        for target in self.targets.iter_mut().flatten() {
            if fails(target) && !except.contains(&target.key()) {
                target.result = RouteResult::Defer(format!("{} {why}", Status::CONFIGURATION));
                target.status = Some(Status::CONFIGURATION);
            }
        }
    }
}

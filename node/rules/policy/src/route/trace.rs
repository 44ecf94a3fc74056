//! Records the results of routers for route traces.

use super::{notes::Notes, router::Router, target::TriedRouter};

/// Records the routers that are asked, if a route trace was requested.
pub(super) struct RouteTrace<'a, 'n> {
    pub(super) tried: Option<&'a mut Vec<TriedRouter>>,
    pub(super) notes: Option<&'n Notes>,
}

impl RouteTrace<'_, '_> {
    /// Records a router with its lookups. `decides` means that no further router is asked.
    /// `outcome` is called only if a trace was requested.
    pub(super) fn record(
        &mut self,
        router: &Router,
        decides: bool,
        outcome: impl FnOnce() -> String,
    ) {
        if let Some(tried) = &mut self.tried {
            let name = router.name.clone();
            let place = router.place.clone();
            let lookups = self.notes.map(Notes::take).unwrap_or_default();
            tried.push(TriedRouter { name, place, outcome: outcome(), lookups, decides });
        }
    }
}

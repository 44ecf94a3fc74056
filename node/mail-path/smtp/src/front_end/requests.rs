//! Answers the control plane's questions about sessions and clients.

use ppsw_interface::parts::{HookError, Sessions};
use ppsw_policy::Configuration;
use ppsw_proto::control as pb;
use ppsw_soft_state::{rates, reputation};

use super::FrontEnd;

impl Sessions for FrontEnd {
    fn drain(&self, is_draining: bool) {
        self.activity.drain(is_draining);
    }

    fn open_transactions(&self) -> usize {
        self.activity.open_transactions()
    }

    fn shedding(&self) -> Option<pb::Shedding> {
        self.pressure(self.rules.current().options()).report()
    }

    fn certificates(&self) -> Vec<pb::CertificateInfo> {
        let running = self.rules.current();
        // A submission host without a certificate is reported because nobody can log in there. On a
        // site where nobody has a password, that would be a false alarm.
        let mut login_names = running.submission_names();
        if !has_logins(&running) {
            login_names.clear();
        }
        let mut report = self.certificates.report(&login_names, self.clock.now());
        report.extend(self.certificates.report_presented(&running.client_certificate_names()));
        report
    }

    fn busy_senders(&self) -> pb::BusySenders {
        self.activity.senders.busiest(self.clock.now())
    }

    fn lend(&self, shares: &[pb::RateShare]) -> pb::BorrowReply {
        rates::lend(&self.eval_context.rates, shares)
    }

    fn list_clients(
        &self,
        request: &pb::ListClientsRequest,
    ) -> Result<pb::ListClientsReply, HookError> {
        reputation::list(&self.eval_context.clients, request, self.clock.now())
            .map_err(HookError::Invalid)
    }

    fn forget_clients(&self, network: &str) -> Result<pb::ForgetClientsReply, HookError> {
        reputation::forget(&self.eval_context.clients, network, self.clock.now())
            .map_err(HookError::Invalid)
    }
}

/// Whether anybody may have a password. Users can also get one on their own pages.
fn has_logins(configuration: &Configuration) -> bool {
    let options = configuration.options();
    options.has_login_server()
        || !options.user_pages.is_empty()
        || configuration.tables().len(ppsw_policy::passwords::TABLE) > 0
}

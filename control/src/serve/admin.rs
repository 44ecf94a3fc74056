//! The service for operators. `ppswctl` calls any node, which asks the others.
//! [`access`] has checked the caller's role, except where the role needed depends on the arguments.
//!
//! Only nodes may choose the `replicas` to read, so that field is cleared in an operator's request.

use std::{sync::Arc, time::Duration};

use futures::{Stream, StreamExt, stream, stream::BoxStream};
use ppsw_base::{NodeId, levels::TOKEN_ADDRESS_LEVEL};
use ppsw_interface::{DestinationAction, QueueAction, filter::level_for};
use ppsw_proto::control::{self as pb, admin_server::Admin, command::Change};
use tonic::{Request, Response, Status, Streaming};

use super::{
    balancer, browse, certificates, credentials, destination, dkim, domains, explain, log,
    membership::{self, unknown},
    operate, pages, queue, search, standing, tables, users, view, watch,
};
use crate::{
    access,
    context::Context,
    import, limits,
    pki::{self, Peer},
    secrets,
    token::{self, Token},
    versions::refresh,
};

/// Default lifetime of a join token: long enough to set up a machine.
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

/// Longest lifetime of a join token: a forgotten one must not stay valid.
const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

pub(crate) struct Service(pub(crate) Arc<Context>);

#[tonic::async_trait]
impl Admin for Service {
    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusReply>, Status> {
        Ok(Response::new(view::status(&self.0).await))
    }

    async fn log(&self, _: Request<pb::LogRequest>) -> Result<Response<pb::LogReply>, Status> {
        Ok(Response::new(log::everywhere(&self.0).await))
    }

    type QueueStream = BoxStream<'static, Result<pb::QueuePage, Status>>;

    async fn queue(
        &self,
        request: Request<pb::QueueRequest>,
    ) -> Result<Response<Self::QueueStream>, Status> {
        let request = pb::QueueRequest { replicas: Vec::new(), ..request.into_inner() };
        // Checked here, so that a mistake causes one error instead of one for each node.
        self.0.filter(request.filter.clone())?;
        let nodes = self.nodes_for_filter(request.filter.as_ref())?;
        let context = Arc::clone(&self.0);
        let forwarded = request.clone();
        let pages = nodes.into_iter().map(move |node| queue_of(&context, node, forwarded.clone()));
        // Reading one node after the other bounds the memory and keeps the order stable.
        let confirmed = stream::iter(pages).flatten();
        if !request.unconfirmed {
            return Ok(Response::new(confirmed.map(Ok).boxed()));
        }
        let pages = confirmed.chain(unconfirmed_pages(Arc::clone(&self.0), request));
        Ok(Response::new(pages.map(Ok).boxed()))
    }

    async fn summarise(
        &self,
        request: Request<pb::QueueRequest>,
    ) -> Result<Response<pb::QueueSummary>, Status> {
        let context = &self.0;
        let request = pb::QueueRequest { replicas: Vec::new(), ..request.into_inner() };
        // Checked here, so that a mistake causes one error instead of one for each node.
        context.filter(request.filter.clone())?;
        let nodes = self.nodes_for_filter(request.filter.as_ref())?;
        let max_wait = limits::QUEUE_TIMEOUT;
        let (confirmed, _took) = queue::summary_of(context, &nodes, &request, max_wait).await;
        if !request.unconfirmed {
            return Ok(Response::new(confirmed));
        }
        let only_node = request.filter.as_ref().map_or(0, |filter| filter.node);
        let reports = context.reports(&context.last_state()).await;
        let summaries =
            queue::unconfirmed_summaries(context, &request, &reports, only_node, max_wait).await;
        let summaries = summaries.into_iter().map(|(_, summary)| summary);
        Ok(Response::new(queue::merge([confirmed].into_iter().chain(summaries).collect())))
    }

    async fn browse(
        &self,
        request: Request<pb::BrowseRequest>,
    ) -> Result<Response<pb::BrowseReply>, Status> {
        browse::everywhere(&self.0, request.into_inner()).await.map(Response::new)
    }

    async fn traffic(
        &self,
        request: Request<pb::TrafficRequest>,
    ) -> Result<Response<pb::TrafficReply>, Status> {
        Ok(Response::new(self.0.parts.traffic.summary(request.get_ref().period())))
    }

    type OperateStream = BoxStream<'static, Result<pb::OperatePage, Status>>;

    async fn operate(
        &self,
        request: Request<pb::OperateRequest>,
    ) -> Result<Response<Self::OperateStream>, Status> {
        let by = caller_name(&request);
        let role = peer(&request)?.role;
        let pages = self.operate_as(by, role, request.into_inner())?;
        Ok(Response::new(pages.map(Ok).boxed()))
    }

    type CatStream = BoxStream<'static, Result<pb::CatChunk, Status>>;

    async fn cat(
        &self,
        request: Request<pb::CatRequest>,
    ) -> Result<Response<Self::CatStream>, Status> {
        let by = caller_name(&request);
        let request = pb::CatRequest { replicas: Vec::new(), ..request.into_inner() };
        // Logged, because an operator reads other people's mail.
        tracing::info!(by, id = request.id, "operator reads a message");
        standing::cat_anywhere(&self.0, request).await.map(Response::new)
    }

    async fn add_standing(
        &self,
        request: Request<pb::AddStandingRequest>,
    ) -> Result<Response<pb::StandingRule>, Status> {
        let by = caller_name(&request);
        if let Some(order) = &request.get_ref().order {
            access::authorise_action(peer(&request)?.role, &QueueAction::new(order)?)?;
        }
        standing::add(&self.0, by, request.into_inner()).await.map(Response::new)
    }

    async fn list_standing(
        &self,
        _: Request<pb::ListStandingRequest>,
    ) -> Result<Response<pb::ListStandingReply>, Status> {
        Ok(Response::new(pb::ListStandingReply { rules: self.0.standing_rules() }))
    }

    async fn cancel_standing(
        &self,
        request: Request<pb::CancelStandingRequest>,
    ) -> Result<Response<pb::CancelStandingReply>, Status> {
        let by = caller_name(&request);
        let rules = standing::cancel(&self.0, &by, request.into_inner()).await?;
        Ok(Response::new(pb::CancelStandingReply { rules }))
    }

    async fn confirm(
        &self,
        request: Request<pb::ConfirmRequest>,
    ) -> Result<Response<pb::ConfirmReply>, Status> {
        standing::confirm(&self.0, &caller_name(&request)).await.map(Response::new)
    }

    async fn lock_user(
        &self,
        request: Request<pb::LockUserRequest>,
    ) -> Result<Response<pb::LockUserReply>, Status> {
        let by = caller_name(&request);
        users::lock(&self.0, by, request.into_inner()).await.map(Response::new)
    }

    async fn unlock_user(
        &self,
        request: Request<pb::UnlockUserRequest>,
    ) -> Result<Response<pb::UserLock>, Status> {
        let by = caller_name(&request);
        users::unlock(&self.0, &by, request.into_inner().user).await.map(Response::new)
    }

    async fn list_locks(
        &self,
        _: Request<pb::ListLocksRequest>,
    ) -> Result<Response<pb::ListLocksReply>, Status> {
        let locks = self.0.state().locks.all(self.0.now()).cloned().collect();
        let unclear_records = self.0.hooks.unclear_records().await;
        Ok(Response::new(pb::ListLocksReply { locks, unclear_records }))
    }

    async fn show_user(
        &self,
        request: Request<pb::ShowUserRequest>,
    ) -> Result<Response<pb::ShowUserReply>, Status> {
        let json = self.0.hooks.show_user(request.into_inner().user).await?;
        Ok(Response::new(pb::ShowUserReply { json }))
    }

    async fn change_user(
        &self,
        request: Request<pb::ChangeUserRequest>,
    ) -> Result<Response<pb::ChangeUserReply>, Status> {
        let by = caller_name(&request);
        Ok(Response::new(self.0.hooks.change_user(by, request.into_inner()).await?))
    }

    async fn check_dns(
        &self,
        request: Request<pb::CheckDnsRequest>,
    ) -> Result<Response<pb::CheckDnsReply>, Status> {
        let findings = super::dns::check(&self.0, &request.get_ref().domain).await?;
        Ok(Response::new(pb::CheckDnsReply { findings }))
    }

    async fn dns_records(
        &self,
        request: Request<pb::DnsRecordsRequest>,
    ) -> Result<Response<pb::DnsRecordsReply>, Status> {
        let zone = super::dns::records(&self.0, &request.get_ref().domain).await?;
        Ok(Response::new(pb::DnsRecordsReply { zone }))
    }

    async fn dns_reports(
        &self,
        request: Request<pb::DnsRecordsRequest>,
    ) -> Result<Response<pb::DnsReportsReply>, Status> {
        Ok(Response::new(pb::DnsReportsReply {
            sources: self.0.hooks.reports(&request.get_ref().domain),
        }))
    }

    async fn list_clients(
        &self,
        request: Request<pb::ListClientsRequest>,
    ) -> Result<Response<pb::ListClientsReply>, Status> {
        Ok(Response::new(self.0.parts.sessions.list_clients(request.get_ref())?))
    }

    async fn forget_clients(
        &self,
        request: Request<pb::ForgetClientsRequest>,
    ) -> Result<Response<pb::ForgetClientsReply>, Status> {
        let forgotten = self.0.parts.sessions.forget_clients(&request.get_ref().network)?;
        tracing::info!(network = forgotten.network, by = caller_name(&request), "reputation reset");
        Ok(Response::new(forgotten))
    }

    async fn show_destination(
        &self,
        request: Request<pb::DestinationRequest>,
    ) -> Result<Response<pb::DestinationReply>, Status> {
        let request = request.into_inner();
        let action = DestinationAction::Show;
        let asking = destination::everywhere(&self.0, request, action, limits::QUEUE_TIMEOUT);
        Ok(Response::new(asking.await))
    }

    async fn forget_destination(
        &self,
        request: Request<pb::DestinationRequest>,
    ) -> Result<Response<pb::DestinationReply>, Status> {
        let by = caller_name(&request);
        tracing::info!(name = request.get_ref().name, by, "destination forgotten");
        let request = request.into_inner();
        let action = DestinationAction::Forget;
        let asking = destination::everywhere(&self.0, request, action, limits::QUEUE_TIMEOUT);
        Ok(Response::new(asking.await))
    }

    async fn add_dkim(
        &self,
        request: Request<pb::AddDkimRequest>,
    ) -> Result<Response<pb::DkimReply>, Status> {
        let by = caller_name(&request);
        dkim::add(&self.0, request.into_inner(), by).await.map(Response::new)
    }

    async fn list_dkim(
        &self,
        _: Request<pb::ListDkimRequest>,
    ) -> Result<Response<pb::DkimReply>, Status> {
        Ok(Response::new(dkim::list(&self.0)))
    }

    async fn remove_dkim(
        &self,
        request: Request<pb::RemoveDkimRequest>,
    ) -> Result<Response<pb::DkimReply>, Status> {
        let by = caller_name(&request);
        dkim::remove(&self.0, request.into_inner(), &by).await.map(Response::new)
    }

    async fn set_certificate(
        &self,
        request: Request<pb::SetCertificateRequest>,
    ) -> Result<Response<pb::CertificatesReply>, Status> {
        let by = caller_name(&request);
        certificates::set(&self.0, request.into_inner(), by).await.map(Response::new)
    }

    async fn order_certificate(
        &self,
        request: Request<pb::OrderCertificateRequest>,
    ) -> Result<Response<pb::CertificatesReply>, Status> {
        let by = caller_name(&request);
        certificates::order(&self.0, request.into_inner(), by).await.map(Response::new)
    }

    async fn list_certificates(
        &self,
        _: Request<pb::ListCertificatesRequest>,
    ) -> Result<Response<pb::CertificatesReply>, Status> {
        Ok(Response::new(certificates::list(&self.0)))
    }

    async fn remove_certificate(
        &self,
        request: Request<pb::RemoveCertificateRequest>,
    ) -> Result<Response<pb::CertificatesReply>, Status> {
        let by = caller_name(&request);
        certificates::remove(&self.0, request.into_inner(), &by).await.map(Response::new)
    }

    async fn rotate_secret(
        &self,
        request: Request<pb::RotateSecretRequest>,
    ) -> Result<Response<pb::RotateSecretReply>, Status> {
        let by = caller_name(&request);
        tracing::info!(by, "new SRS secret");
        let mut secret = secrets::add_path_secret(&self.0, by).await?;
        // The reply only describes the secret. It omits the value, even in its encrypted form.
        secret.sealed.clear();
        Ok(Response::new(pb::RotateSecretReply { secret: Some(secret) }))
    }

    async fn change_application(
        &self,
        request: Request<pb::ChangeApplicationRequest>,
    ) -> Result<Response<pb::ChangeApplicationReply>, Status> {
        let by = caller_name(&request);
        Ok(Response::new(self.0.parts.applications.change(by, request.into_inner()).await?))
    }

    async fn list_applications(
        &self,
        _: Request<pb::ListApplicationsRequest>,
    ) -> Result<Response<pb::ListApplicationsReply>, Status> {
        let applications = self.0.parts.applications.list()?;
        Ok(Response::new(pb::ListApplicationsReply { applications }))
    }

    async fn list_suppressions(
        &self,
        request: Request<pb::ListSuppressionsRequest>,
    ) -> Result<Response<pb::ListSuppressionsReply>, Status> {
        Ok(Response::new(self.0.parts.applications.list_suppressions(request.into_inner()).await?))
    }

    async fn edit_suppressions(
        &self,
        request: Request<pb::EditSuppressionsRequest>,
    ) -> Result<Response<pb::EditSuppressionsReply>, Status> {
        let by = caller_name(&request);
        let applications = &self.0.parts.applications;
        Ok(Response::new(applications.edit_suppressions(by, request.into_inner()).await?))
    }

    async fn configure_balancer(
        &self,
        request: Request<pb::SetBalancer>,
    ) -> Result<Response<pb::SetBalancerReply>, Status> {
        balancer::configure(&self.0, peer(&request)?, request.get_ref()).await.map(Response::new)
    }

    async fn drain(
        &self,
        request: Request<pb::DrainRequest>,
    ) -> Result<Response<pb::DrainReply>, Status> {
        membership::drain(&self.0, peer(&request)?, request.get_ref()).await.map(Response::new)
    }

    async fn undrain(
        &self,
        request: Request<pb::UndrainRequest>,
    ) -> Result<Response<pb::UndrainReply>, Status> {
        membership::undrain(&self.0, peer(&request)?, request.get_ref().node).await?;
        Ok(Response::new(pb::UndrainReply {}))
    }

    async fn remove_node(
        &self,
        request: Request<pb::RemoveNodeRequest>,
    ) -> Result<Response<pb::RemoveNodeReply>, Status> {
        let by = caller_name(&request);
        membership::remove(&self.0, by, request.into_inner()).await.map(Response::new)
    }

    async fn set_placement(
        &self,
        request: Request<pb::SetPlacementRequest>,
    ) -> Result<Response<pb::SetPlacementReply>, Status> {
        let by = caller_name(&request);
        let pb::SetPlacementRequest { voters, replace_after_ms } = request.into_inner();
        tracing::info!(voters, replace_after_ms, by, "placement settings changed");
        let configure = pb::Configure { voters, replace_after_ms, ..pb::Configure::default() };
        self.0.command_and_wait(Change::Configure(configure)).await?;
        let settings = pb::Settings { voters, replace_after_ms, ..pb::Settings::default() };
        Ok(Response::new(pb::SetPlacementReply { settings: Some(settings) }))
    }

    async fn make_token(
        &self,
        request: Request<pb::MakeTokenRequest>,
    ) -> Result<Response<pb::MakeTokenReply>, Status> {
        let by = caller_name(&request);
        let lifetime = token_lifetime(request.into_inner().lifetime_ms)?;
        let context = &self.0;
        let fingerprint = pki::fingerprint(&context.identity().ca)
            .map_err(|error| Status::internal(error.to_string()))?;
        let state = context.state();
        // During an upgrade, the joining machine may be too old to understand the address.
        let may_name_peer = state.require_level(TOKEN_ADDRESS_LEVEL).is_ok();
        let own_member = if may_name_peer { state.members.get(&context.node) } else { None };
        let peer = own_member.and_then(|member| member.control.parse().ok());
        let token = Token { peer, ..Token::new(&fingerprint) };

        let hash = token::hash(&token.secret);
        let now = context.now();
        let expires_ms = now.plus(lifetime).0;
        let create =
            pb::CreateToken { hash: hash.clone().into(), created_ms: now.0, expires_ms, by };
        context.command_and_wait(Change::CreateToken(create)).await?;
        let reply = pb::MakeTokenReply { id: token::id(&hash), token: token.to_line(), expires_ms };
        Ok(Response::new(reply))
    }

    async fn list_tokens(
        &self,
        _: Request<pb::ListTokensRequest>,
    ) -> Result<Response<pb::ListTokensReply>, Status> {
        let now_ms = self.0.now().0;
        let state = self.0.last_state();
        let tokens = state.tokens.iter().map(|(id, token)| pb::TokenInfo {
            id: id.clone(),
            created_ms: token.created_ms,
            expires_ms: token.expires_ms,
            by: token.by.clone(),
            expired: token.expires_ms <= now_ms,
        });
        Ok(Response::new(pb::ListTokensReply { tokens: tokens.collect() }))
    }

    async fn route(
        &self,
        request: Request<pb::RouteRequest>,
    ) -> Result<Response<pb::RouteReply>, Status> {
        let role = caller_role(&request);
        explain::route(&self.0, role, request.into_inner()).await.map(Response::new)
    }

    type SessionStream = BoxStream<'static, Result<pb::SessionStep, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<pb::SessionInput>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let role = caller_role(&request);
        explain::session(&self.0, role, request.into_inner()).await.map(Response::new)
    }

    async fn list_mailing_lists(
        &self,
        _: Request<pb::ListMailingListsRequest>,
    ) -> Result<Response<pb::ListMailingListsReply>, Status> {
        tables::mailing_lists(&self.0).map(Response::new)
    }

    async fn list_domains(
        &self,
        request: Request<pb::ListDomainsRequest>,
    ) -> Result<Response<pb::ListDomainsReply>, Status> {
        domains::list(&self.0, request.get_ref()).map(Response::new)
    }

    async fn set_https(
        &self,
        request: Request<pb::SetHttpsRequest>,
    ) -> Result<Response<pb::SetHttpsReply>, Status> {
        let by = caller_name(&request);
        domains::set(&self.0, request.into_inner(), by).await.map(Response::new)
    }

    async fn unset_https(
        &self,
        request: Request<pb::UnsetHttpsRequest>,
    ) -> Result<Response<pb::UnsetHttpsReply>, Status> {
        let by = caller_name(&request);
        domains::unset(&self.0, request.into_inner().domain, &by).await?;
        Ok(Response::new(pb::UnsetHttpsReply {}))
    }

    async fn fetch_domain(
        &self,
        request: Request<pb::FetchDomainRequest>,
    ) -> Result<Response<pb::FetchDomainReply>, Status> {
        let by = caller_name(&request);
        let pb::FetchDomainRequest { domain, force } = request.into_inner();
        tracing::info!(domain, by, force, "fetch of a domain requested");
        Ok(Response::new(self.0.parts.domains.fetch(&domain, force).await?))
    }

    async fn check_domain(
        &self,
        request: Request<pb::CheckDomainRequest>,
    ) -> Result<Response<pb::CheckDomainReply>, Status> {
        let role = caller_role(&request);
        let pb::CheckDomainRequest { domain, mail } = request.into_inner();
        if mail && role != Some(pki::Role::Admin) {
            return Err(Status::permission_denied("--mail needs admin credentials"));
        }
        Ok(Response::new(self.0.parts.domains.check(&domain, mail).await?))
    }

    async fn offer(
        &self,
        request: Request<pb::OfferRequest>,
    ) -> Result<Response<pb::OfferReply>, Status> {
        tables::offer(&self.0, request.into_inner()).await.map(Response::new)
    }

    async fn upload(
        &self,
        request: Request<Streaming<pb::BlobChunk>>,
    ) -> Result<Response<pb::UploadReply>, Status> {
        tables::upload(&self.0, request.into_inner()).await.map(Response::new)
    }

    async fn push(
        &self,
        request: Request<pb::PushRequest>,
    ) -> Result<Response<pb::ActivateReply>, Status> {
        let by = caller_name(&request);
        let role = peer(&request)?.role;
        let mut reply = tables::push(&self.0, by, request.into_inner()).await?;
        // The examples name recipients of queued and recent mail.
        if role == pki::Role::Pusher
            && let Some(pb::activate_reply::Result::Activated(activated)) = &mut reply.result
            && let Some(impact) = &mut activated.impact
        {
            impact.examples.clear();
        }
        Ok(Response::new(reply))
    }

    async fn rollback(
        &self,
        request: Request<pb::RollbackRequest>,
    ) -> Result<Response<pb::ActivateReply>, Status> {
        let by = caller_name(&request);
        tables::roll_back(&self.0, by, request.into_inner()).await.map(Response::new)
    }

    async fn change(
        &self,
        request: Request<pb::ChangeRequest>,
    ) -> Result<Response<pb::ActivateReply>, Status> {
        let by = caller_name(&request);
        tables::change(&self.0, by, request.into_inner()).await.map(Response::new)
    }

    async fn list_versions(
        &self,
        _: Request<pb::ListVersionsRequest>,
    ) -> Result<Response<pb::ListVersionsReply>, Status> {
        let versions = Some(tables::versions(&self.0, self.0.last_state()).await?);
        Ok(Response::new(pb::ListVersionsReply { versions }))
    }

    async fn diff(
        &self,
        request: Request<pb::DiffRequest>,
    ) -> Result<Response<pb::DiffReply>, Status> {
        let role = peer(&request)?.role;
        let mut request = request.into_inner();
        // A comparison with an empty table would show any table, so a pusher only gets counts.
        if role == pki::Role::Pusher {
            request.limit = 0;
        }
        tables::diff(&self.0, request).await.map(Response::new)
    }

    type BackupStream = tables::Chunks;

    async fn backup(
        &self,
        request: Request<pb::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        tables::backup(&self.0, &caller_name(&request)).await.map(Response::new)
    }

    async fn backup_stored(
        &self,
        _: Request<pb::BackupRequest>,
    ) -> Result<Response<pb::BackupStoredReply>, Status> {
        tables::backup_stored(&self.0).await.map(Response::new)
    }

    async fn restore(
        &self,
        request: Request<pb::RestoreRequest>,
    ) -> Result<Response<pb::ActivateReply>, Status> {
        let by = caller_name(&request);
        tables::restore(&self.0, by, request.into_inner()).await.map(Response::new)
    }

    type ExportStream = tables::Chunks;

    async fn export(
        &self,
        request: Request<pb::ExportRequest>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        tables::export(&self.0, &request.get_ref().path).await.map(Response::new)
    }

    type PullStream = tables::Chunks;

    async fn pull(
        &self,
        request: Request<pb::PullRequest>,
    ) -> Result<Response<Self::PullStream>, Status> {
        tables::pull(&self.0, request.get_ref().version).await.map(Response::new)
    }

    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetReply>, Status> {
        tables::get(&self.0, request.get_ref()).map(Response::new)
    }

    async fn tables_status(
        &self,
        _: Request<pb::TablesStatusRequest>,
    ) -> Result<Response<pb::TablesStatusReply>, Status> {
        Ok(Response::new(tables::tables_status(&self.0).await))
    }

    async fn refresh_tables(
        &self,
        request: Request<pb::RefreshTablesRequest>,
    ) -> Result<Response<pb::RefreshTablesReply>, Status> {
        let is_admin = caller_role(&request) == Some(pki::Role::Admin);
        if request.get_ref().force && !is_admin {
            return Err(Status::permission_denied(
                "only the role admin may use `tables refresh --force`, because it can empty a table",
            ));
        }
        refresh::for_operator(&self.0, request.get_ref(), !is_admin).await.map(Response::new)
    }

    type TraceStream = BoxStream<'static, Result<pb::TracePage, Status>>;

    async fn trace(
        &self,
        request: Request<pb::TraceRequest>,
    ) -> Result<Response<Self::TraceStream>, Status> {
        let by = caller_name(&request);
        let request = request.into_inner();
        let nodes = self.select_nodes(request.node)?;
        // Logged, because an operator sees who writes to whom.
        tracing::info!(
            by,
            client = request.client,
            sender = request.sender,
            recipient = request.recipient,
            host = request.host,
            "trace started"
        );
        let pages = watch::trace_everywhere(&self.0, nodes, &request)?;
        Ok(Response::new(pages.map(Ok).boxed()))
    }

    type EventsStream = BoxStream<'static, Result<pb::EventsPage, Status>>;

    async fn events(
        &self,
        request: Request<pb::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let request = request.into_inner();
        // This only checks that the requested node exists.
        self.select_nodes(request.node)?;
        let pages = watch::events_everywhere(&self.0, request).await?;
        Ok(Response::new(pages.map(Ok).boxed()))
    }

    async fn find_imported(
        &self,
        request: Request<pb::FindImportedRequest>,
    ) -> Result<Response<pb::FindImportedReply>, Status> {
        let by = caller_name(&request);
        let request = request.into_inner();
        tracing::info!(by, cluster = request.cluster, "operator adds messages of another cluster");
        import::find(&self.0, request).await.map(Response::new)
    }

    async fn import(
        &self,
        request: Request<Streaming<pb::ImportPiece>>,
    ) -> Result<Response<pb::ImportReply>, Status> {
        import::relay(&self.0, request.into_inner()).await.map(Response::new)
    }

    type SearchMailLogStream = BoxStream<'static, Result<pb::MailLogPage, Status>>;

    async fn search_mail_log(
        &self,
        request: Request<pb::MailLogQuery>,
    ) -> Result<Response<Self::SearchMailLogStream>, Status> {
        let pages = search::everywhere(&self.0, request.into_inner()).await?;
        Ok(Response::new(pages.map(Ok).boxed()))
    }

    async fn drop_token(
        &self,
        request: Request<pb::DropTokenRequest>,
    ) -> Result<Response<pb::DropTokenReply>, Status> {
        let id = request.into_inner().id;
        self.0.command_and_wait(Change::RevokeToken(pb::RevokeToken { id })).await?;
        Ok(Response::new(pb::DropTokenReply {}))
    }

    async fn create_credential(
        &self,
        request: Request<pb::CreateCredentialRequest>,
    ) -> Result<Response<pb::CreateCredentialReply>, Status> {
        let by = caller_name(&request);
        credentials::create(&self.0, by, request.into_inner()).await.map(Response::new)
    }

    async fn list_credentials(
        &self,
        _: Request<pb::ListCredentialsRequest>,
    ) -> Result<Response<pb::ListCredentialsReply>, Status> {
        let credentials = self.0.state().list_credentials(self.0.now().0);
        Ok(Response::new(pb::ListCredentialsReply { credentials }))
    }

    async fn revoke_credential(
        &self,
        request: Request<pb::RevokeCredentialRequest>,
    ) -> Result<Response<pb::RevokeCredentialReply>, Status> {
        let by = caller_name(&request);
        credentials::revoke(&self.0, by, request.into_inner()).await.map(Response::new)
    }

    async fn rotate_ca(
        &self,
        request: Request<pb::RotateCaRequest>,
    ) -> Result<Response<pb::RotateCaReply>, Status> {
        let authority = credentials::rotate_ca(&self.0, caller_name(&request)).await?;
        Ok(Response::new(pb::RotateCaReply { authority }))
    }

    async fn retire_ca(
        &self,
        request: Request<pb::RetireCaRequest>,
    ) -> Result<Response<pb::RetireCaReply>, Status> {
        let by = caller_name(&request);
        credentials::retire_ca(&self.0, &by, request.into_inner().force).await.map(Response::new)
    }
}

impl Service {
    /// Applies an action, such as a release, to queued messages, if the role allows it.
    pub(super) fn operate_as(
        &self,
        by: String,
        role: pki::Role,
        request: pb::OperateRequest,
    ) -> Result<BoxStream<'static, pb::OperatePage>, Status> {
        let request = pb::OperateRequest { by, ..request };
        // Checked here, so that a mistake causes one error instead of one for each node.
        self.0.filter(request.filter.clone())?;
        access::authorise_action(role, &QueueAction::new(&request)?)?;
        let nodes = self.nodes_for_filter(request.filter.as_ref())?;
        Ok(operate::everywhere(&self.0, nodes, request))
    }

    /// Returns the nodes that a queue request is for, if they all understand it.
    fn nodes_for_filter(&self, filter: Option<&pb::QueueFilter>) -> Result<Vec<NodeId>, Status> {
        if let Some(filter) = filter {
            self.0.state().require_level(level_for(filter)).map_err(Status::failed_precondition)?;
        }
        self.select_nodes(filter.map_or(0, |filter| filter.node))
    }

    /// Returns `only_node`, or all members if that is 0. Fails if the node is not a member.
    fn select_nodes(&self, only_node: NodeId) -> Result<Vec<NodeId>, Status> {
        let state = self.0.last_state();
        match only_node {
            0 => Ok(state.members.keys().copied().collect()),
            node if state.members.contains_key(&node) => Ok(vec![node]),
            node => Err(unknown(node)),
        }
    }
}

fn token_lifetime(requested_ms: u64) -> Result<Duration, Status> {
    match Duration::from_millis(requested_ms) {
        Duration::ZERO => Ok(TOKEN_LIFETIME),
        lifetime if lifetime <= TOKEN_LIFETIME_MAX => Ok(lifetime),
        _ => Err(Status::invalid_argument(format!(
            "expected a lifetime of at most {} days, so that no forgotten token stays valid",
            TOKEN_LIFETIME_MAX.as_secs() / 86_400
        ))),
    }
}

/// Streams the messages of partitions that no node leads.
fn unconfirmed_pages(
    context: Arc<Context>,
    request: pb::QueueRequest,
) -> impl Stream<Item = pb::QueuePage> + Send {
    let only_node = request.filter.as_ref().map_or(0, |filter| filter.node);
    stream::once(async move {
        let reports = context.reports(&context.last_state()).await;
        let replicas = queue::replicas_to_ask(&context, &reports, only_node);
        let streams = replicas.into_iter().map(move |(node, replicas)| {
            queue_of(&context, node, pb::QueueRequest { replicas, ..request.clone() })
        });
        stream::iter(streams).flatten()
    })
    .flatten()
}

/// Streams one node's queue. If the node fails to answer, the last page lists it as `silent`.
pub(super) fn queue_of(
    context: &Arc<Context>,
    node: NodeId,
    request: pb::QueueRequest,
) -> BoxStream<'static, pb::QueuePage> {
    let silent = pb::QueuePage { silent: vec![node], ..pb::QueuePage::default() };
    if node == context.node {
        let context = Arc::clone(context);
        let pages = async move {
            match queue::pages_here(&context, request).await {
                Ok(pages) => pages.boxed(),
                Err(_) => stream::once(async move { silent }).boxed(),
            }
        };
        return stream::once(pages).flatten().boxed();
    }
    let client = context.dialer.node(node);
    pages::of_node(client.map(|mut client| async move { client.queue(request).await }), silent)
}

/// Returns the name in the caller's certificate.
fn caller_name<T>(request: &Request<T>) -> String {
    request.extensions().get::<Peer>().map(|peer| peer.name.clone()).unwrap_or_default()
}

fn caller_role<T>(request: &Request<T>) -> Option<pki::Role> {
    request.extensions().get::<Peer>().map(|peer| peer.role)
}

fn peer<T>(request: &Request<T>) -> Result<&Peer, Status> {
    let peer = request.extensions().get();
    peer.ok_or_else(|| Status::unauthenticated("this call needs a client certificate"))
}

//! Serves `WatchAll`. HTTP/2 flow control decides when the next part is built.

use std::pin::pin;

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use lookup::{Caller, LookupError, ResumeToken, WatchAll};
use runtime::listen::WaitPermit;
use tonic::{Request, Status};
use wire::{
    parse::{ConsumerTarget, FreshnessTarget},
    v1,
};

use super::{
    CallId, Credential, Service,
    permits::{Permit, PermitOwner},
};

pub(super) async fn serve(
    service: &Service,
    request: Request<v1::WatchAllRequest>,
) -> Result<BoxStream<'static, Result<v1::WatchAllReply, Status>>, Status> {
    let credential = Credential::from_request(&request);
    let call_id = CallId::from_headers(request.metadata().as_ref()).text();
    let begun = OpenWatch::begin(service, &credential, request.into_inner(), call_id.clone()).await;
    let mut watch = begun.map_err(|error| service.report_error("watch_all", call_id, &error))?;

    // A client's retry policy applies only until the response's headers arrive.
    let first = watch.next().await?;
    let rest = stream::try_unfold(watch, |mut watch| async move { Ok(Some((watch.next().await?, watch))) });
    Ok(stream::iter([Ok(first)]).chain(rest).boxed())
}

struct OpenWatch {
    service: Service,
    call_id: Option<String>,
    caller: Caller,
    owner: PermitOwner,
    watch: WatchAll,
    /// For the largest number of names so far.
    name_permits: Vec<Permit>,
    names_permitted: usize,
    _permit: Permit,
    _waiting: WaitPermit,
}

impl OpenWatch {
    async fn begin(
        service: &Service,
        credential: &Credential,
        request: v1::WatchAllRequest,
        call_id: Option<String>,
    ) -> Result<Self, LookupError> {
        let reject = |error| service.reject(credential, error);
        let named = request.consumer.map(ConsumerTarget::try_from).transpose().map_err(reject)?;
        let mut resume = ResumeToken::parse(&request.resume_token).map_err(reject)?;
        let mut freshness = FreshnessTarget::from(request.freshness);
        freshness.min_position = freshness.min_position.max(resume.map(|token| token.position));

        let caller = service.verify_caller(credential, named)?;
        let began = service.lookup.serving().now();
        service.catch_up(credential, &caller, freshness).await?;

        if resume.take_if(|token| service.is_unreachable(token.position, began)).is_some() {
            freshness = FreshnessTarget::from(request.freshness);
        }
        let deny = |error| service.lookup.deny(&caller, None, error);
        let consumer = service.lookup.identify_reader(&caller, freshness).map_err(deny)?;
        let owner = PermitOwner::Consumer(consumer.clone());

        Ok(Self {
            _permit: service.watches.take(|| owner.clone(), 1).map_err(deny)?,
            _waiting: service.begin_wait(credential)?,
            watch: WatchAll::new(service.lookup.clone(), caller.clone(), consumer, freshness, resume),
            service: service.clone(),
            call_id,
            caller,
            owner,
            name_permits: Vec::new(),
            names_permitted: 0,
        })
    }

    async fn next(&mut self) -> Result<v1::WatchAllReply, Status> {
        let part = self.wait_for_part().await.and_then(|part| self.charge_names().map(|()| part));
        part.map_err(|error| {
            if error != LookupError::Stopping {
                self.service.lookup.deny(&self.caller, None, error.clone());
            }
            self.service.report_error("watch_all", self.call_id.clone(), &error)
        })
    }

    async fn wait_for_part(&mut self) -> Result<v1::WatchAllReply, LookupError> {
        let Service { authenticator, stop, .. } = &self.service;
        let mut rules = authenticator.watch_rules();
        let mut part = pin!(self.watch.next());
        loop {
            authenticator.confirm_caller(&self.caller, self.service.lookup.serving())?;
            tokio::select! {
                biased;
                () = stop.cancelled() => return Err(LookupError::Stopping),
                Ok(()) = rules.changed() => {}
                part = &mut part => return part,
            }
        }
    }

    fn charge_names(&mut self) -> Result<(), LookupError> {
        let added = self.watch.count_names().saturating_sub(self.names_permitted);
        if added > 0 {
            self.name_permits.push(self.service.watched_names.take(|| self.owner.clone(), added)?);
            self.names_permitted += added;
        }
        Ok(())
    }
}

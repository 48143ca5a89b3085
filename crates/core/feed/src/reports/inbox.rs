//! Lets a stream request and receive signed reports in the same way on a control node and on a relay.

use std::sync::Arc;

use types::{NodeId, Position};
use wire::internal::{self as proto, ReportMode};

use super::{BadReports, ENDED_MAX, REPORTS_MAX, ReportRole, VerifyContext, collector::ChildStream, intake::Intake};
use crate::Acks;

/// The server's end of one stream: it requests and receives reports.
pub(crate) enum Inbox {
    /// This process accepts no signed reports, because it has no [`ReportRole`].
    Closed,
    Control(Box<Intake>),
    Relay(ChildStream),
}

impl Inbox {
    pub(crate) fn open(acks: &Arc<Acks>, node: NodeId, hello: &proto::Hello) -> Self {
        match acks.report_role() {
            None => Self::Closed,
            Some(ReportRole::Control { entropy, verify }) => {
                Self::Control(Box::new(Intake::new(acks.clone(), entropy.clone(), *verify)))
            }
            Some(ReportRole::Relay(collector)) => {
                Self::Relay(collector.attach(node, hello.streams.as_ref().map(|streams| streams.id)))
            }
        }
    }

    pub(crate) fn mode(&self) -> ReportMode {
        match self {
            Self::Closed => ReportMode::Unspecified,
            Self::Control(_) => ReportMode::Direct,
            Self::Relay(_) => ReportMode::Signed,
        }
    }

    /// Returns the request that is due for the subscriber, if any. `head` returns the server's newest position.
    pub(crate) fn take_request(&self, head: impl FnOnce() -> Position) -> Option<proto::AckWanted> {
        match self {
            Self::Closed => None,
            Self::Control(intake) => intake.take_request(head),
            Self::Relay(child) => child.take_request(),
        }
    }

    /// Completes when [`Inbox::take_request`] has a request to return. Safe to cancel.
    pub(crate) async fn until_request(&self) {
        match self {
            Self::Closed => std::future::pending().await,
            Self::Control(intake) => intake.until_request().await,
            Self::Relay(child) => child.until_request().await,
        }
    }

    pub(crate) async fn receive(&self, reports: proto::Reports, context: &VerifyContext<'_>) -> Result<(), BadReports> {
        if reports.signed.len() > REPORTS_MAX || reports.ended.len() > ENDED_MAX {
            return Err(BadReports::TooMany);
        }

        match self {
            Self::Closed => Err(BadReports::NotAccepted),
            Self::Control(intake) => intake.receive(reports, context).await,
            Self::Relay(child) => child.receive(reports, context).await,
        }
    }
}

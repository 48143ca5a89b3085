//! Gives a stream the same few calls for signed reports, at a control node and at a relay.

use std::sync::Arc;

use types::{NodeId, Position};
use wire::internal::{self as proto, ReportMode};

use super::{BadReports, ENDED_MAX, Known, REPORTS_MAX, ReportRole, collector::ChildStream, intake::Intake};
use crate::Acks;

/// The server's end of one stream: it asks for reports, and takes them.
pub(crate) enum Inbox {
    /// The process has no [`ReportRole`].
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

    /// Returns the question that the subscriber should get now. `head` returns the server's newest position.
    pub(crate) fn take_question(&self, head: impl FnOnce() -> Position) -> Option<proto::AckWanted> {
        match self {
            Self::Closed => None,
            Self::Control(intake) => intake.take_question(head),
            Self::Relay(child) => child.take_question(),
        }
    }

    /// Completes when [`Inbox::take_question`] has something. Safe to cancel.
    pub(crate) async fn until_question(&self) {
        match self {
            Self::Closed => std::future::pending().await,
            Self::Control(intake) => intake.until_question().await,
            Self::Relay(child) => child.until_question().await,
        }
    }

    pub(crate) async fn receive(&self, reports: proto::Reports, known: &Known<'_>) -> Result<(), BadReports> {
        if reports.signed.len() > REPORTS_MAX || reports.ended.len() > ENDED_MAX {
            return Err(BadReports::TooMany);
        }
        match self {
            Self::Closed => Err(BadReports::NotTaken),
            Self::Control(intake) => intake.receive(reports, known).await,
            Self::Relay(child) => child.receive(reports, known).await,
        }
    }
}

//! Shows a control node a position that it may have lost.

use std::time::Duration;

use seams::{Clock, timeout};
use tonic::{Status, transport::Channel};
use wire::internal::{SignedPosition, history_client::HistoryClient};

const COMPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// The position is not secret, so any server may see it.
pub async fn offer_position(clock: &dyn Clock, channel: Channel, position: SignedPosition) -> Result<(), Status> {
    let compared = timeout(clock, COMPARE_TIMEOUT, HistoryClient::new(channel).compare(position)).await;
    compared.ok_or_else(|| Status::deadline_exceeded("the control node did not respond in time"))?.map(drop)
}

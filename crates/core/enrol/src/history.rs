//! Shows a control node a position that it may have lost, and sends the replica if it has.

use std::time::Duration;

use seams::{Clock, timeout};
use tokio::sync::mpsc;
use tonic::{Status, transport::Channel};
use wire::internal::{SignedPosition, SubscribeDown, history_client::HistoryClient};

const COMPARE_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for the largest replica on the slowest supported link. Keepalive pings notice a dead peer much sooner.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3 * 3600);

/// `read_replica` is called on a blocking thread, and only if the control node wants the replica.
pub async fn offer_history<I: Iterator<Item = SubscribeDown>>(
    clock: &dyn Clock,
    channel: Channel,
    position: SignedPosition,
    read_replica: impl FnOnce() -> I + Send + 'static,
) -> Result<(), Status> {
    if !is_replica_wanted(clock, channel.clone(), position).await? {
        return Ok(());
    }

    let mut client = HistoryClient::new(channel);
    let (sender, mut messages) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || read_replica().all(|message| sender.blocking_send(message).is_ok()));
    let sending = client.send_replica(futures::stream::poll_fn(move |context| messages.poll_recv(context)));
    timeout(clock, UPLOAD_TIMEOUT, sending).await.ok_or_else(timed_out)?.map(drop)
}

/// Presents only the position, which is not secret.
pub async fn is_replica_wanted(clock: &dyn Clock, channel: Channel, position: SignedPosition) -> Result<bool, Status> {
    let compared = timeout(clock, COMPARE_TIMEOUT, HistoryClient::new(channel).compare(position)).await;
    Ok(compared.ok_or_else(timed_out)??.get_ref().wants_replica)
}

fn timed_out() -> Status {
    Status::deadline_exceeded("the control node did not respond in time")
}

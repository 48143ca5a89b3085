use futures::FutureExt;
use seams::sim::ManualClock;
use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
use wire::internal::{Hello, subscribe_up};

use super::*;

/// The pipe's capacity. It is smaller than a frame, so frames are written in parts.
const PIPE_BYTES: usize = 7;

fn connect(clock: &Arc<ManualClock>) -> (Link<SubscribeUp, SubscribeDown>, FrameServer<DuplexStream>) {
    let (near, far) = duplex(PIPE_BYTES);
    (subscribe_in_frames(near, "server".into(), clock.clone()), FrameServer::new(far, clock.clone()))
}

fn hello(software: &str) -> SubscribeUp {
    SubscribeUp { message: Some(subscribe_up::Message::Hello(Hello { software: software.into(), ..Hello::default() })) }
}

#[tokio::test]
async fn cancellation_does_not_corrupt_frames() {
    let (mut edge, server) = connect(&Arc::default());
    let mut link = server.link("edge".into());

    assert!(edge.sender.send(hello("the first message")).now_or_never().is_none());
    assert!(link.receiver.recv().now_or_never().is_none());

    let mut sender = edge.sender;
    let sending = async move { sender.send(hello("the second message")).await.unwrap() };
    let receiving = async { [link.receiver.recv().await.unwrap(), link.receiver.recv().await.unwrap()] };
    assert_eq!(tokio::join!(sending, receiving).1, [hello("the first message"), hello("the second message")]);
    assert_eq!(link.receiver.recv().await.unwrap_err().reason, "the other side closed the connection");
}

#[tokio::test]
async fn missing_heartbeats_close_the_stream() {
    let clock = Arc::<ManualClock>::default();
    let (mut edge, server) = connect(&clock);
    let mut link = server.link("edge".into());

    for _ in 0..2 * SILENT_PERIODS_MAX {
        clock.advance(HEARTBEAT_INTERVAL);
        assert!(edge.receiver.recv().now_or_never().is_none() && link.receiver.recv().now_or_never().is_none());
    }

    let ended = (0..=SILENT_PERIODS_MAX).find_map(|_| {
        clock.advance(HEARTBEAT_INTERVAL);
        link.receiver.recv().now_or_never()
    });
    assert_eq!(ended.unwrap().unwrap_err().reason, "the subscriber has sent no heartbeat");
}

#[tokio::test]
async fn oversized_or_invalid_frame_closes_stream() {
    for (bytes, expected) in [(&b"\xff\xff\xff\xff"[..], "but at most"), (b"\0\0\0\x01\xff", "invalid message")] {
        let (mut near, far) = duplex(PIPE_BYTES);
        let mut link = FrameServer::new(far, Arc::<ManualClock>::default()).link("edge".into());
        near.write_all(bytes).await.unwrap();

        let reason = link.receiver.recv().await.unwrap_err().reason;
        assert!(reason.contains(expected), "{reason}");
    }
}

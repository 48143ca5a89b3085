//! Runs one Redis on a UNIX socket. The client is the crate that most Rust programs use.

use std::path::{Path, PathBuf};

use redis::aio::MultiplexedConnection;

use crate::process::{Peer, wait_until};

pub(crate) struct Redis {
    server: Option<Peer>,
    programs: PathBuf,
    arguments: Vec<String>,
    socket: PathBuf,
}

impl Redis {
    /// Starts Redis with its socket in `dir`. If `durable`, it keeps an append-only file and syncs it once a second,
    /// the default policy. Otherwise it persists nothing.
    pub(crate) async fn start(programs: &Path, dir: &Path, durable: bool) -> Self {
        let socket = dir.join("redis.sock");
        let arguments = [
            ("port", "0".to_owned()),
            ("unixsocket", socket.display().to_string()),
            ("dir", dir.display().to_string()),
            ("save", String::new()),
            ("appendonly", if durable { "yes" } else { "no" }.to_owned()),
            ("appendfsync", "everysec".to_owned()),
        ];
        let arguments: Vec<_> = arguments.into_iter().flat_map(|(name, value)| [format!("--{name}"), value]).collect();

        let mut redis = Self { server: None, programs: programs.to_owned(), arguments, socket };
        redis.restart().await;
        redis
    }

    /// Kills the server if it is running, starts it, and waits until it responds.
    pub(crate) async fn restart(&mut self) {
        self.server = None;
        let log = self.socket.with_extension("log");
        let server = self.server.insert(Peer::start(&self.programs, "redis-server", &self.arguments, &log));

        wait_until("Redis to respond", async || {
            server.assert_running();
            let mut connection = connect(&self.socket).await.map_err(|error| error.to_string())?;
            redis::cmd("PING").query_async::<String>(&mut connection).await.map_err(|error| error.to_string())
        })
        .await;
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.server.iter().map(Peer::pid).collect()
    }

    /// Opens a connection for one caller.
    pub(crate) async fn connection(&self) -> Connection {
        Connection(connect(&self.socket).await.expect("Redis takes connections"))
    }
}

async fn connect(socket: &Path) -> redis::RedisResult<MultiplexedConnection> {
    redis::Client::open(format!("unix://{}", socket.display()))?.get_multiplexed_async_connection().await
}

#[derive(Clone)]
pub(crate) struct Connection(MultiplexedConnection);

impl Connection {
    pub(crate) async fn set(&mut self, key: String, value: Vec<u8>) {
        redis::cmd("SET").arg(key).arg(value).query_async::<()>(&mut self.0).await.expect("a SET of Redis");
    }

    /// Reads one key and returns the length of its value.
    pub(crate) async fn get(&mut self, key: String) -> usize {
        redis::cmd("GET").arg(key).query_async::<Vec<u8>>(&mut self.0).await.expect("a GET of Redis").len()
    }

    /// Reads several keys in one pipeline, and returns the sum of the lengths of their values.
    pub(crate) async fn get_all(&mut self, keys: Vec<String>) -> usize {
        let mut pipe = redis::pipe();
        for key in keys {
            pipe.get(key);
        }
        pipe.query_async::<Vec<Vec<u8>>>(&mut self.0).await.expect("GETs of Redis").iter().map(Vec::len).sum()
    }
}

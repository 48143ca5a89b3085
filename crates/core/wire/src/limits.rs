//! Servers and clients reject messages that exceed these limits.

/// The maximum size of a public API request. It is 1 MiB above the 8 MiB limit of a Raft command, to leave room for
/// names and comments.
pub const REQUEST_BYTES_MAX: usize = 9 << 20;

/// The maximum number of lookups in one `GetMany`.
pub const GET_MANY_MAX: usize = 256;

/// The largest reply of a lookup: [`GET_MANY_MAX`] values of the greatest length, and the fields beside each.
pub const LOOKUP_REPLY_BYTES_MAX: usize = GET_MANY_MAX * (types::VALUE_BYTES_MAX + 1024);

/// The largest message of the feed. It holds a batch, which may be one change set of 8 MiB, and its signed statement.
pub const FEED_MESSAGE_BYTES_MAX: usize = 12 << 20;

/// The default page size of a list.
pub const PAGE_USUAL: usize = 100;

/// The maximum page size of a list.
pub const PAGE_MAX: usize = 1000;

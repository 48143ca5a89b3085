//! A client can declare how it uses the values that it reads, for example that a person is only viewing them. This
//! decides whether the client counts as a holder of the secret, and whether its reads count towards a rollout's health.
//! The declaration grants no access, and hides nothing from the access log.

/// The header with the name of a [`ReaderKind`].
pub const READER_METADATA: &str = "cinnabar-reader";
/// The header that identifies an instance of a consumer, including across restarts.
pub const INSTANCE_METADATA: &str = "cinnabar-instance";

/// How a client uses the values that it reads. Nodes store a variant's index, so add new variants at the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub enum ReaderKind {
    #[default]
    Unmarked,
    /// A person is viewing the value.
    Inspection,
    /// `exec`, which replaces itself with its command.
    Exec,
    /// `cinnabar exec --on-change restart`. When this client exits, all of its child processes exit too.
    Supervisor,
    Render,
    /// A client that uses the values itself, so that they end with its process, and reports on rollout candidates.
    Requests,
}

impl ReaderKind {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unmarked => "",
            Self::Inspection => "inspection",
            Self::Exec => "exec",
            Self::Supervisor => "supervisor",
            Self::Render => "render",
            Self::Requests => "requests",
        }
    }

    /// An unknown name comes from a newer client, and counts as [`Self::Unmarked`].
    pub fn from_name(name: &[u8]) -> Self {
        let all = [Self::Inspection, Self::Exec, Self::Supervisor, Self::Render, Self::Requests];
        all.into_iter().find(|kind| kind.name().as_bytes() == name).unwrap_or_default()
    }
}

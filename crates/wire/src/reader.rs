//! A client can declare how it uses the values that it reads. That determines what counts as holding a value and as
//! evidence for a rollout. It grants no access, and hides nothing from the access log.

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
    /// `exec --on-change restart`. All processes of its command exit when it does.
    Supervisor,
    Render,
    /// A client that reads the value for each request, and reports the results of rollout candidates.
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

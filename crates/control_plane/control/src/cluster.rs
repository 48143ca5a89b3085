//! This node's interaction with other nodes: bootstrap, enrolment, Raft RPCs, replication of Worker scripts, tracking
//! of edge positions, and requests to OIDC issuers.

pub(crate) mod absences;
pub(crate) mod bootstrap;
pub(crate) mod doctor;
pub(crate) mod elections;
pub(crate) mod enrol;
pub(crate) mod former;
pub(crate) mod hand_over;
pub(crate) mod hold;
pub(crate) mod holders;
pub(crate) mod integrity;
pub(crate) mod issuers;
pub(crate) mod level;
pub(crate) mod live;
pub(crate) mod lost_history;
pub(crate) mod membership;
pub(crate) mod node_labels;
pub(crate) mod peers;
pub(crate) mod plan_faults;
pub(crate) mod progress;
pub(crate) mod quorum;
pub(crate) mod rollout_health;
pub(crate) mod rollouts;
pub(crate) mod rotators;
pub(crate) mod runners;
pub(crate) mod scripts;
pub(crate) mod subscribers;
pub(crate) mod succession;
pub(crate) mod unregistered;
pub(crate) mod usage;
pub(crate) mod usage_reports;
pub(crate) mod vanished;
pub(crate) mod watermarks;

//! Tells server commands from those of the client. Both builds dispatch by this list.

use cli_core::{
    AuditCommand, BackupCommand, ClusterCommand, Command, ConfigCommand, KeyCommand, NodeCommand, RotateCommand,
    ServerCommand, TokenCommand, WorkerCommand,
};

/// Returns the machine on which a server command belongs, or `None` for a command of the client.
pub(crate) fn find_machine(command: &Command) -> Option<&'static str> {
    const WITH_DATA: &str = "the control node that has this data directory";

    match command {
        Command::Init(_)
        | Command::Join(_)
        | Command::Cluster(ClusterCommand::Init(_))
        | Command::Backup(BackupCommand::Restore(_)) => Some("the Linux server that is to become a node"),

        Command::Server(ServerCommand::Control(_) | ServerCommand::Edge(_) | ServerCommand::Keeper(_))
        | Command::RejectClients
        | Command::Node(NodeCommand::Leave { .. }) => Some("the node's Linux server"),

        Command::Worker(WorkerCommand::Run(_) | WorkerCommand::Config { .. }) => Some("a Linux server with an edge"),

        Command::Audit(AuditCommand::Export(export)) if export.data.from_data.is_some() => Some(WITH_DATA),
        Command::Backup(BackupCommand::Save(save)) if save.data.from_data.is_some() => Some(WITH_DATA),

        Command::Server(ServerCommand::Config(
            ConfigCommand::Check { role, .. } | ConfigCommand::Show { role, .. },
        )) if role != "render" && role != "rotator" => Some("the Linux server that uses this file"),

        Command::Backup(BackupCommand::Recover(recover)) if recover.recovery_key_file.is_some() => {
            Some("any Linux machine")
        }
        Command::Dev(_)
        | Command::Server(ServerCommand::Gateway(_))
        | Command::Token(TokenCommand::Recover { .. })
        | Command::Key(KeyCommand::Rotate(RotateCommand::Recovery(_)))
        | Command::Cluster(ClusterCommand::TakeOver(_))
        | Command::Audit(AuditCommand::Verify(_))
        | Command::Backup(BackupCommand::Verify(_)) => Some("any Linux machine"),

        _ => None,
    }
}

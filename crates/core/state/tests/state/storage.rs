//! The limits in bytes, and the version limit of stores.

mod bytes;
mod separation;
mod versions;

use state::{
    Applied, CommandBody, FEATURE_LEVEL_MAX, LimitsEdit, Modifier, NewSecret, NewValue, Stage, StorageEdit,
    record::SecretRecord,
};
use types::{KekEpoch, Version};

use crate::fixture::{Fixture, account, dek, new_dek, new_secret, operator, sealed, secret, store};

/// Bootstraps a cluster with the store `main` in the account `acme`.
fn bootstrap_at(level: u32) -> Fixture {
    let mut fixture = Fixture::bootstrapped_at(level);
    let account = account("acme");
    for body in [
        CommandBody::CreateAccount { account, name: "acme".parse().unwrap() },
        CommandBody::CreateStore { account, store: store("main"), name: "main".parse().unwrap() },
        CommandBody::MintDek { account, dek: new_dek(dek("first"), KekEpoch::new(1), None), grace: false },
    ] {
        fixture.root(body).result.unwrap();
    }
    fixture
}

fn bootstrap() -> Fixture {
    bootstrap_at(FEATURE_LEVEL_MAX.get())
}

/// Returns `ok`, or the name of the reason for the rejection.
fn describe(applied: Applied) -> String {
    applied.result.map_or_else(|rejection| rejection.reason().unwrap().0, |_| "ok".to_owned())
}

impl Fixture {
    fn run(&mut self, body: CommandBody) -> String {
        describe(self.root(body))
    }

    fn edit_storage(&mut self, owner: Option<&str>, edit: StorageEdit) -> String {
        let body = CommandBody::EditLimits { account: owner.map(account), edit: LimitsEdit::default() };
        let mut command = self.command(operator("root"), None, body);
        command.modifiers.push(Modifier::EditStorage(edit));
        describe(self.apply_command(&command))
    }

    fn allow_secrets(&mut self, count: u32) {
        let body =
            CommandBody::EditQuota { account: account("acme"), stores: None, secrets: Some(count), value_bytes: None };
        self.root(body).result.unwrap();
    }

    fn create_all(&mut self, names: &[String], length: usize) -> String {
        let new = |name: &String| new_secret(name, "workers", sealed(self.value_id(), dek("first"), length));
        let items: Vec<NewSecret> = names.iter().map(new).collect();
        self.run(CommandBody::CreateSecrets { account: account("acme"), store: store("main"), items, new_dek: None })
    }

    fn create(&mut self, name: &str, length: usize) -> String {
        self.create_all(&[name.to_owned()], length)
    }

    fn set_as(&mut self, name: &str, length: usize, stage: Stage) -> String {
        let value = sealed(self.value_id(), dek("first"), length);
        self.run(CommandBody::SetValue {
            account: account("acme"),
            store: store("main"),
            secret: secret(name),
            value,
            expect: None,
            stage,
            scopes: None,
            comment: None,
            new_dek: None,
        })
    }

    fn set(&mut self, name: &str, length: usize) -> String {
        self.set_as(name, length, Stage::Current)
    }

    fn make_batch(&mut self, names: &[String], length: usize) -> CommandBody {
        let new = |name: &String| NewValue {
            secret: secret(name),
            value: sealed(self.value_id(), dek("first"), length),
            same_as: None,
            expect: None,
            scopes: None,
            comment: None,
        };
        let values = names.iter().map(new).collect();
        CommandBody::SetValues { account: account("acme"), store: store("main"), values, create: vec![], new_dek: None }
    }

    fn set_all(&mut self, names: &[String], length: usize) -> String {
        let body = self.make_batch(names, length);
        self.run(body)
    }

    fn destroy(&mut self, name: &str, version: u64) -> String {
        let version = Some(Version::new(version));
        self.run(CommandBody::Destroy { account: account("acme"), store: store("main"), secret: secret(name), version })
    }

    fn delete(&mut self, name: &str) -> String {
        let secrets = vec![secret(name)];
        self.run(CommandBody::DeleteSecrets { account: account("acme"), store: store("main"), secrets, force: true })
    }

    fn undelete(&mut self, name: &str) -> String {
        self.run(CommandBody::Undelete { account: account("acme"), store: store("main"), secret: secret(name) })
    }

    fn limit_versions(&mut self, versions: u64) -> String {
        self.run(CommandBody::SetVersionLimit { account: account("acme"), store: store("main"), versions })
    }

    fn read_secret(&self, name: &str) -> SecretRecord {
        self.follower.secret(store("main"), secret(name)).unwrap().unwrap()
    }

    fn list_versions(&self, name: &str) -> Vec<u64> {
        let versions = self.follower.versions(secret(name), &self.read_secret(name)).unwrap();
        versions.iter().map(|entry| entry.version.get()).collect()
    }
}

fn make_names(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("S{number}")).collect()
}

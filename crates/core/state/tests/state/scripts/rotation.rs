//! Parses the key rotation and reseal commands, and shows their records.

use state::{CommandBody, KeyEdit, ResealCursor, ResealStep, ResealedValue};
use types::LogIndex;

use super::{Args, Failure, Script, duration};
use crate::fixture::{dek, sealed, secret, store};

impl Script {
    /// Parses `keys VERB ...`.
    pub(super) fn rotation_body(&mut self, args: &mut Args<'_>) -> Result<CommandBody, Failure> {
        Ok(match args.next()?.as_str() {
            "settings" => {
                let every = match args.key("every").as_deref() {
                    None => None,
                    Some("never") => Some(None),
                    Some(text) => Some(Some(duration(text)?)),
                };
                let reseal = args.key("reseal").map(|text| KeyEdit::ResealAfterRotation(text == "yes"));
                CommandBody::ChangeKeySettings {
                    edits: every.map(KeyEdit::KekEvery).into_iter().chain(reseal).collect(),
                }
            }
            "rotate" => CommandBody::RotateKek {
                reseal: args.flag("reseal"),
                domains: args.rest().iter().map(|name| name.parse()).collect::<Result<_, _>>()?,
            },
            "finish-rotation" => CommandBody::FinishKekRotation,
            "start-reseal" => CommandBody::StartReseal,
            "step" => self.reseal_step(args)?,
            "finish-reseal" => CommandBody::FinishReseal(self.reseal_cursor(args)?),
            "delete-unused" => CommandBody::DeleteUnusedDeks,
            _ => return Err("unknown verb".into()),
        })
    }

    /// The cursor of the cluster-wide reseal job. `id=` overrides the job's id.
    fn reseal_cursor(&self, args: &mut Args<'_>) -> Result<ResealCursor, Failure> {
        let (_, job) = self.fixture.state.reseals()?.into_iter().next().ok_or("no reseal")?;
        Ok(ResealCursor { job: None, id: args.number("id")?.map_or(job.id, LogIndex::new), cursor: job.cursor })
    }

    /// Parses `keys step ACCOUNT STORE SECRET from=DEK to=DEK [bytes=] [id=]`, which reseals all values of one secret.
    fn reseal_step(&self, args: &mut Args<'_>) -> Result<CommandBody, Failure> {
        let (account, store) = args.account_and_store()?;
        let id = secret(&args.next()?);
        let [replaces, to] = ["from", "to"].map(|key| dek(&args.key(key).unwrap_or_default()));
        let bytes = args.number("bytes")?.unwrap_or(8) as usize;

        let kept = self.list_kept(store)?.into_iter().find(|kept| kept.id == id).ok_or("no such secret")?;
        let values = kept
            .values
            .keys()
            .map(|value| ResealedValue { secret: id, replaces, value: sealed(*value, to, bytes) })
            .collect();

        let from = self.reseal_cursor(args)?;
        let last_done = Some(id);
        let step = ResealStep {
            from,
            account,
            store,
            new_dek: None,
            values,
            last_done,
            secrets_done: 1,
            values_unreadable: 0,
        };
        Ok(CommandBody::ResealValues(Box::new(step)))
    }

    fn list_kept(&self, store: types::StoreId) -> Result<Vec<state::KeptSecret>, Failure> {
        let mut all: Vec<state::KeptSecret> = Vec::new();
        while let Some(next) =
            self.fixture.state.next_kept_secret(Some(store), all.last().map(|last| (store, last.id)))?
        {
            all.push(next);
        }
        Ok(all)
    }

    /// Shows the data keys of a store's values, all data keys, and the jobs.
    pub(super) fn show_rotation(&self, args: &mut Args<'_>) -> Result<String, Failure> {
        let state = &self.fixture.state;
        let mut lines = Vec::new();
        for kept in self.list_kept(store(&args.next()?))? {
            let deks: Vec<_> = kept.values.values().map(|value| value.dek.to_string()).collect();
            lines.push(format!("{} under {}\n", kept.record.name, deks.join(" ")));
        }
        lines.sort();

        let mut deks = 0;
        for epoch in state.all_kek_epochs(None, 100)?.items {
            deks += state.epoch_uses(&epoch.domain, epoch.n)?;
        }
        lines.push(format!("{deks} data keys\n"));

        lines.extend(
            state
                .kek_rotation()?
                .map(|rotation| format!("rotation of {:?}, reseal={}\n", rotation.replaces, rotation.reseal)),
        );
        for (_, job) in state.reseals()? {
            let done = job.secrets_done;
            let all = job.secrets;
            let values = job.values_resealed;
            let ended = job.ended.is_some();
            lines.push(format!("reseal era={} secrets={done}/{all} values={values} ended={ended}\n", job.era));
        }
        Ok(lines.concat())
    }
}

//! Parses the command that changes several secrets together.

use state::{CommandBody, NewValue};
use types::{Comment, KekEpoch, Version};

use super::{Args, Failure, Script};
use crate::fixture::{dek, new_dek, new_secret, scopes, sealed, secret};

impl Script {
    /// Parses `set-values ACCOUNT STORE [NAME...] [filled=COUNT] [create=NAME,...] [bytes=] [dek=] [new-dek=] [scopes=]
    /// [comment=]`. `expect-NAME=VERSION` and `same-NAME=VERSION` are about one secret. `filled` names the secrets that
    /// `fill` has made.
    pub(super) fn set_values(&mut self, args: &mut Args<'_>) -> Result<CommandBody, Failure> {
        let (account, store) = args.account_and_store()?;
        let current = self.fixture.current_dek(account);
        let new_dek = args.key("new-dek").map(|name| new_dek(dek(&name), KekEpoch::new(1), current));
        let key = args
            .key("dek")
            .map(|name| dek(&name))
            .or(new_dek.as_ref().map(|new| new.id))
            .or(current)
            .ok_or("no data key")?;
        let bytes = args.number("bytes")?.unwrap_or(8) as usize;
        let mut seal = || sealed(self.fixture.value_id(), key, bytes);

        let scopes = args.key("scopes").map(|names| scopes(&names));
        let comment = args.key("comment").map(Comment::new).transpose()?;
        let filled = (0..args.number("filled")?.unwrap_or(0)).map(|number| format!("S{number}"));
        let mut values = Vec::new();
        for name in args.rest().into_iter().chain(filled) {
            let mut version = |key: &str| args.number(&format!("{key}-{name}")).map(|number| number.map(Version::new));
            let same_as = version("same")?;
            let expect = version("expect")?;
            values.push(NewValue {
                secret: secret(&name),
                value: seal(),
                same_as,
                expect,
                scopes,
                comment: comment.clone(),
            });
        }

        let names = args.key("create");
        let create =
            names.iter().flat_map(|names| names.split(',')).map(|name| new_secret(name, "workers", seal())).collect();
        Ok(CommandBody::SetValues { account, store, values, create, new_dek })
    }
}

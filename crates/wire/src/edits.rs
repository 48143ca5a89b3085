//! Translates `Secrets.Edit`, which has a field for each option, into the list of edits that `Secrets.Change` takes.

use crate::v1::{self, secret_edit::Edit};

impl From<Edit> for v1::SecretEdit {
    fn from(edit: Edit) -> Self {
        Self { edit: Some(edit) }
    }
}

impl From<v1::EditSecretRequest> for v1::ChangeSecretRequest {
    fn from(request: v1::EditSecretRequest) -> Self {
        let v1::EditSecretRequest { secret, scopes, comment, request_id, expires_ms, rotate_every_ms } = request;
        let edits = [
            scopes.map(Edit::Scopes),
            comment.map(Edit::Comment),
            expires_ms.map(Edit::ExpiresMs),
            rotate_every_ms.map(Edit::RotateEveryMs),
        ];
        Self { secret, edits: edits.into_iter().flatten().map(Into::into).collect(), request_id }
    }
}

//! Lists and records which access file owns an object.

use std::sync::Arc;

use state::{
    CommandBody, CommandKind, GrantScope, MemberRef, Right, State,
    record::{FileIdentity, FileObject, ListingRecord},
};
use types::{AccountId, ConsumerRef};
use wire::{
    parse::{self, AccountTarget, ConsumerTarget, FieldError},
    v1::{self, file_object::Object},
};

use crate::{
    core::Core,
    error::ApiError,
    operations::{
        operation::{Need, Operation},
        page_token, parse_page, write,
    },
    request::{call::Call, caller::Caller, resolve},
};

pub(super) fn parse_object(account: AccountId, object: v1::FileObject) -> Result<FileObject, ApiError> {
    Ok(match parse::required("object", object.object)? {
        Object::Store(name) => FileObject::Store(account, parse::name("store", name)?),
        Object::Consumer(consumer) => {
            let ConsumerTarget { kind, name, .. } = resolve::parse_required("consumer", Some(consumer))?;
            FileObject::Consumer(ConsumerRef { account, kind, name })
        }
        Object::Member(name) => {
            FileObject::Member(MemberRef { account: Some(account), name: parse::name("member", name)? })
        }
        Object::ClusterMember(name) => {
            FileObject::Member(MemberRef { account: None, name: parse::name("cluster_member", name)? })
        }
    })
}

fn show_listing(ListingRecord { object, file }: ListingRecord) -> v1::Listing {
    let object = match object {
        FileObject::Store(_, name) => Object::Store(name.into()),
        FileObject::Consumer(consumer) => Object::Consumer(consumer.into()),
        FileObject::Member(MemberRef { account: Some(_), name }) => Object::Member(name.into()),
        FileObject::Member(MemberRef { account: None, name }) => Object::ClusterMember(name.into()),
    };
    v1::Listing {
        object: Some(v1::FileObject { object: Some(object) }),
        file: Some(v1::FileIdentity { name: file.name, patterns_tag: file.patterns_tag }),
    }
}

pub(crate) static LIST_FILES: Operation<v1::ListFilesRequest, v1::ListFilesReply> =
    Operation::read("access.list_files", Need::Of(Right::ReadMetadata), &list_files);

async fn list_files(
    core: Arc<Core>,
    call: Call,
    message: v1::ListFilesRequest,
) -> Result<v1::ListFilesReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let (after, size) = parse_page(message.page)?;

    let (caller, state) = &core.identify_on_newest(&call).await?;
    let account = resolve::account(state, caller, account.as_ref())?;
    caller.require(GrantScope::Account(account))?;

    let is_visible = |listing: &ListingRecord| match &listing.object {
        FileObject::Member(member) => caller.may(Right::ReadTokens, member.home()),
        FileObject::Store(..) | FileObject::Consumer(_) => true,
    };
    let found = state.listings(account, after.as_ref(), size, is_visible)?;
    Ok(v1::ListFilesReply {
        listings: found.items.into_iter().map(show_listing).collect(),
        next_page: page_token(found.next),
    })
}

pub(crate) static RECORD_FILE: Operation<v1::RecordFileRequest, v1::RecordFileReply> =
    Operation::change("access.record_file", Need::Of(CommandKind::RecordFile.right()), &record_file);

async fn record_file(
    core: Arc<Core>,
    call: Call,
    message: v1::RecordFileRequest,
) -> Result<v1::RecordFileReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let v1::FileIdentity { name, patterns_tag } = parse::required("file", message.file)?;
    if !name.chars().all(types::is_visible) || types::prefixes::contains_token(&name) {
        return Err(FieldError::new("file.name", "must be one line, without a token").into());
    }
    let file = FileIdentity { name, patterns_tag };

    let plan = |state: &State, caller: &Caller| {
        let account = resolve::account(state, caller, account.as_ref())?;
        let objects = message.objects.iter().map(|object| parse_object(account, object.clone()));
        let objects = objects.collect::<Result<_, _>>()?;
        Ok(CommandBody::RecordFile { account, file: file.clone(), objects, take_from: message.take_from.clone() })
    };
    write::commit_command(&core, &call, plan).await?;
    Ok(v1::RecordFileReply {})
}

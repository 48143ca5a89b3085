//! Lists that can be searched with the query's `search`, and paged.

use maud::{Html, html};
use wire::{rpc::Rpc, v1};

use crate::{
    problem::Problem,
    request::{PageRequest, ROWS},
    ui,
};

/// A request whose reply has one page of a list.
pub(crate) trait Paged: Rpc + Clone {
    type Item;

    fn at(self, page: v1::Page) -> Self;

    /// Returns the items, and the token of the next page.
    fn split(reply: Self::Reply) -> (Vec<Self::Item>, String);
}

macro_rules! paged {
    ($($request:ident => $field:ident: $item:ident;)*) => {
        $(impl Paged for v1::$request {
            type Item = v1::$item;

            fn at(mut self, page: v1::Page) -> Self {
                self.page = Some(page);
                self
            }

            fn split(reply: Self::Reply) -> (Vec<Self::Item>, String) {
                (reply.$field, reply.next_page)
            }
        })*
    };
}

paged! {
    ListAccountsRequest => accounts: Account;
    ListAppsRequest => apps: App;
    ListBindingsRequest => bindings: Binding;
    ListConsumersRequest => consumers: Consumer;
    ListDeletedStoresRequest => stores: Store;
    ListMembersRequest => members: RoleMember;
    ListRulesRequest => rules: Rule;
    ListStoresRequest => stores: Store;
    ListTokensRequest => tokens: OperatorToken;
}

pub(crate) async fn fetch_all<M: Paged>(request: &PageRequest, message: M) -> Result<Vec<M::Item>, Problem> {
    let mut all = Vec::new();
    let mut token = String::new();
    loop {
        let page = v1::Page { size: wire::PAGE_MAX as u32, token };
        let (items, next) = M::split(request.call(message.clone().at(page)).await?);
        all.extend(items);
        if next.is_empty() {
            return Ok(all);
        }
        token = next;
    }
}

/// The rows of one page.
pub(crate) struct Listing<T> {
    pub(crate) items: Vec<T>,
    pager: Html,
    is_search: bool,
}

impl<T> Listing<T> {
    /// For a list that the node sorts. Only a search reads all of it. `describe` returns the text to search.
    pub(crate) async fn fetch<M: Paged<Item = T>>(
        request: &PageRequest,
        message: M,
        describe: fn(&T) -> String,
    ) -> Result<Self, Problem> {
        if request.query.has("search") {
            return Ok(Self::select(request, fetch_all(request, message).await?, describe));
        }
        let page = request.select_page().unwrap_or_default();
        let (items, next) = M::split(request.call(message.at(page)).await?);
        Ok(Self { items, pager: ui::pager::by_token(request, &next), is_search: false })
    }

    pub(crate) fn select(request: &PageRequest, mut all: Vec<T>, describe: fn(&T) -> String) -> Self {
        let search = request.query.text("search").to_lowercase();
        all.retain(|item| search.is_empty() || describe(item).to_lowercase().contains(&search));
        let pager = ui::pager::by_number(request, all.len() as u64);
        let items = all.into_iter().skip(request.row_offset() as usize).take(ROWS as usize).collect();
        Self { items, pager, is_search: !search.is_empty() }
    }

    /// `empty` is shown if there is nothing to list, even without a search.
    pub(crate) fn render(&self, headings: &[&str], rows: Html, empty: Html) -> Html {
        html! {
            @if !self.items.is_empty() {
                (ui::table(headings, rows))
            } @else if self.is_search {
                (ui::empty("Nothing matches", "Try a shorter part of a name.", html! {}))
            } @else {
                (empty)
            }
            (self.pager)
        }
    }
}

/// Renders the search field of the current page.
pub(crate) fn render_search(request: &PageRequest, label: &str) -> Html {
    html! {
        form.search role="search" action=(request.path) autocomplete="off" {
            @if request.query.has("view") { input type="hidden" name="view" value=(request.query.text("view")); }
            input type="search" name="search" value=(request.query.text("search")) placeholder=(label) aria-label=(label);
        }
    }
}

pub(crate) fn shows_deleted(request: &PageRequest) -> bool {
    request.query.text("view") == "deleted"
}

/// Renders the tabs that switch between what exists and what can be restored, with the search field.
pub(crate) fn render_toolbar(request: &PageRequest, label: &str) -> Html {
    let is_deleted = shows_deleted(request);
    let views =
        [("All", request.path.clone(), !is_deleted), ("Deleted", format!("{}?view=deleted", request.path), is_deleted)];
    html! { div.toolbar { (ui::tabs("Views", &views)) (render_search(request, label)) } }
}

//! Pagination links.

use maud::{Html, html};

use super::number;
use crate::request::{PageRequest, ROWS};

/// Links to the pages before and after this one, in a list with `total` rows.
pub(crate) fn by_number(request: &PageRequest, total: u64) -> Html {
    let skipped = request.row_offset();
    let rows = u64::from(ROWS);
    let page = skipped / rows + 1;
    let last = total.div_ceil(rows).max(1);
    let link =
        |label, page: u64| html! { a.button.small href=(request.url_with(&[("page", &page.to_string())])) { (label) } };

    html! {
        @if last > 1 || page > 1 {
            nav.pager aria-label="Pages" {
                span {
                    @if page > last { "Past the last page" } @else { "Page " (number(page)) " of " (number(last)) }
                    ", " (number(total)) " in total"
                }
                @if page > 1 { (link("Previous", (page - 1).min(last))) }
                @if page < last { (link("Next", page + 1)) }
            }
        }
    }
}

/// Links to the first and the next page of a list with page tokens.
pub(crate) fn by_token(request: &PageRequest, next: &str) -> Html {
    html! {
        @if !next.is_empty() || request.query.has("after") {
            nav.pager aria-label="Pages" {
                span {}
                @if request.query.has("after") {
                    a.button.small href=(request.url_with(&[("after", "")])) { "First page" }
                }
                @if !next.is_empty() { a.button.small href=(request.url_with(&[("after", next)])) { "Next" } }
            }
        }
    }
}

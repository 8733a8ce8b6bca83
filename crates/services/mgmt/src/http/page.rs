//! Paging. A cursor holds the sort key of the last item, so unchanged items are neither skipped nor repeated.

use super::problem::{ApiResult, Problem};
use cairn_admin::access::{hex, unhex};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1000;

/// The query parameters of a list.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PageQuery {
    /// Most items in the page. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<usize>,
    /// `next_cursor` of the previous page.
    pub cursor: Option<String>,
}

/// A part of a list.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Page<T> {
    /// The items.
    pub items: Vec<T>,
    /// The cursor of the next page; null on the last one.
    #[schema(required)]
    pub next_cursor: Option<String>,
    /// Number of items in the whole list, where that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub total: Option<usize>,
}

/// The direction of a sorted list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Ascending.
    Asc,
    /// Descending.
    Desc,
}

impl<T> Page<T> {
    /// The same page with other items.
    pub fn map<U>(self, change: impl FnMut(T) -> U) -> Page<U> {
        Page { items: self.items.into_iter().map(change).collect(), next_cursor: self.next_cursor, total: self.total }
    }
}

/// The cursor that continues after `key`.
pub fn cursor(key: &impl Serialize) -> String {
    hex(&serde_json::to_vec(key).expect("a sort key is JSON"))
}

impl PageQuery {
    /// The size of the page.
    ///
    /// # Errors
    /// When it is out of range.
    pub fn limit(&self) -> ApiResult<usize> {
        match self.limit.unwrap_or(LIMIT_DEFAULT) {
            limit @ 1..=LIMIT_MAX => Ok(limit),
            _ => Err(Problem::invalid(format!("limit is a number from 1 to {LIMIT_MAX}"))),
        }
    }

    /// The key that the cursor holds.
    ///
    /// # Errors
    /// When the cursor is not one of this list.
    pub fn after<K: DeserializeOwned>(&self) -> ApiResult<Option<K>> {
        let Some(text) = self.cursor.as_deref().filter(|text| !text.is_empty()) else { return Ok(None) };
        let key = unhex(text).and_then(|bytes| serde_json::from_slice(&bytes).ok());
        key.map(Some).ok_or_else(|| Problem::invalid("the cursor is not one that this list has returned"))
    }

    /// Sorts a whole list by a unique key and returns the requested page.
    ///
    /// # Errors
    /// As [`PageQuery::limit`] and [`PageQuery::after`].
    pub fn of<T, K: Ord + Serialize + DeserializeOwned>(
        &self,
        mut items: Vec<T>,
        key: impl Fn(&T) -> K,
    ) -> ApiResult<Page<T>> {
        let (limit, total) = (self.limit()?, Some(items.len()));
        if let Some(after) = self.after::<K>()? {
            items.retain(|item| key(item) > after);
        }
        items.sort_by_cached_key(&key);
        let next_cursor = (items.len() > limit).then(|| cursor(&key(&items[limit - 1])));
        items.truncate(limit);
        Ok(Page { items, next_cursor, total })
    }
}

//! Paging. A cursor holds the sort key of the last item, so unchanged items are neither skipped nor repeated.

use super::problem::{ApiResult, Problem};
use cairn_admin::access::{hex, unhex};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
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
        let limit = self.limit()?;
        let total = Some(items.len());
        if let Some(after) = self.after::<K>()? {
            items.retain(|item| key(item) > after);
        }
        let keys: Vec<K> = items.iter().map(key).collect();
        let order = sorted_indexes(keys.len(), &|a, b| keys[a].cmp(&keys[b]));
        let next_cursor = (order.len() > limit).then(|| cursor(&keys[order[limit - 1]]));
        Ok(Page { items: pick(items, &order[..limit.min(order.len())]), next_cursor, total })
    }
}

/// Not generic, so that all lists share one instance of the sort.
fn sorted_indexes(count: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indexes: Vec<usize> = (0..count).collect();
    indexes.sort_by(|a, b| compare(*a, *b));
    indexes
}

fn pick<T>(items: Vec<T>, indexes: &[usize]) -> Vec<T> {
    let mut slots = Vec::with_capacity(items.len());
    for item in items {
        slots.push(Some(item));
    }
    let mut picked = Vec::with_capacity(indexes.len());
    for index in indexes {
        picked.push(slots[*index].take().expect("each index appears once"));
    }
    picked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_follow_each_other_in_the_order_of_their_keys() {
        let page = |cursor| PageQuery { limit: Some(2), cursor }.of(vec!["d", "a", "c", "b"], |it| it.to_string());
        let first = page(None).unwrap();
        assert_eq!((first.items, first.total), (vec!["a", "b"], Some(4)));
        let last = page(first.next_cursor).unwrap();
        assert_eq!((last.items, last.next_cursor), (vec!["c", "d"], None));
    }
}

//! Paging of sorted lists. A page token is the key of the last entry, so entries that come or go between calls shift no others.

/// The page of `items` after `token`, and the token of the next page, which is empty on the last one.
///
/// `items` must be sorted by `key`, and keys must be unique and not empty. A `size` of 0 is unlimited.
#[must_use]
pub fn page<T>(mut items: Vec<T>, size: u32, token: &str, key: impl Fn(&T) -> String) -> (Vec<T>, String) {
    items.drain(..items.partition_point(|item| key(item).as_str() <= token));
    let size = size as usize;
    if size == 0 || items.len() <= size {
        return (items, String::new());
    }
    items.truncate(size);
    let next = key(&items[size - 1]);
    (items, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_cover_the_list_once_although_it_changes() {
        let page = |items: &[&'static str], size, token: &str| {
            page(items.to_vec(), size, token, ToString::to_string)
        };
        assert_eq!(page(&["a", "b", "c"], 0, ""), (vec!["a", "b", "c"], String::new()));
        assert_eq!(page(&["a", "b", "c", "d"], 2, ""), (vec!["a", "b"], "b".to_owned()));
        assert_eq!(page(&["a", "c", "d"], 2, "b"), (vec!["c", "d"], String::new()));
        assert_eq!(page(&["a"], 2, "b"), (vec![], String::new()));
    }
}

//! Resource tags, and the filters that narrow a listing. Both apply to many kinds of resources.

use std::collections::BTreeMap;

/// Keys and values; a resource has at most 50.
pub type Tags = BTreeMap<String, String>;

/// A condition for a listing: the attribute must have one of the values. EC2 allows `*` and `?` as
/// wildcards in the values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    pub(crate) name: String,
    pub(crate) values: Vec<String>,
}

impl Filter {
    /// Creates a filter. `name` is a filter name from the API reference of the action, for example
    /// `instance-state-name`.
    pub fn new<V: Into<String>>(
        name: impl Into<String>,
        values: impl IntoIterator<Item = V>,
    ) -> Filter {
        Filter { name: name.into(), values: values.into_iter().map(Into::into).collect() }
    }

    /// Creates a filter for the resources that have this tag with this value.
    pub fn tag(key: &str, value: impl Into<String>) -> Filter {
        Filter::new(format!("tag:{key}"), [value])
    }
}

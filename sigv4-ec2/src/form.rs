//! The body of a Query API request: a form of `Key.1.Part=value` pairs (EC2 API Reference, "Making
//! API requests").
//!
//! The form is percent-encoded only once, and then sent unchanged, because the signature covers the
//! encoded text.

use crate::{Filter, Tags};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Builds the body of a request. Options without a value are left out, because EC2 does not treat
/// an empty value as missing.
#[derive(Clone)]
pub(crate) struct Form {
    action: &'static str,
    text: String,
    has_filters: bool,
}

impl Form {
    pub(crate) fn new(action: &'static str, version: &str) -> Form {
        Form { action, text: format!("Action={action}&Version={version}"), has_filters: false }
    }

    pub(crate) fn action(&self) -> &'static str {
        self.action
    }

    pub(crate) fn has_filters(&self) -> bool {
        self.has_filters
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.text.as_bytes()
    }

    pub(crate) fn put(&mut self, key: &str, value: &str) {
        self.text.push('&');
        self.text.push_str(key);
        self.text.push('=');
        encode(value, &mut self.text);
    }

    pub(crate) fn put_some(&mut self, key: &str, value: Option<&str>) {
        if let Some(value) = value {
            self.put(key, value);
        }
    }

    pub(crate) fn number(&mut self, key: &str, value: u64) {
        self.put(key, &value.to_string());
    }

    pub(crate) fn flag(&mut self, key: &str, value: bool) {
        self.put(key, if value { "true" } else { "false" });
    }

    /// Adds a numbered list: `InstanceId.1=…&InstanceId.2=…`
    pub(crate) fn list<S: AsRef<str>>(&mut self, key: &str, values: impl IntoIterator<Item = S>) {
        for (index, value) in values.into_iter().enumerate() {
            self.put(&format!("{key}.{}", index + 1), value.as_ref());
        }
    }

    pub(crate) fn filters(&mut self, filters: &[Filter]) {
        self.has_filters |= !filters.is_empty();
        for (index, filter) in filters.iter().enumerate() {
            let key = format!("Filter.{}", index + 1);
            self.put(&format!("{key}.Name"), &filter.name);
            self.list(&format!("{key}.Value"), &filter.values);
        }
    }

    /// Adds tags, with `prefix` before each key: `PREFIXTag.1.Key=…&PREFIXTag.1.Value=…`
    pub(crate) fn tags(&mut self, prefix: &str, tags: &Tags) {
        for (index, (key, value)) in tags.iter().enumerate() {
            let tag = format!("{prefix}Tag.{}", index + 1);
            self.put(&format!("{tag}.Key"), key);
            self.put(&format!("{tag}.Value"), value);
        }
    }

    /// Adds the same tags for each kind of resource that the action creates.
    pub(crate) fn tag_specifications(&mut self, resources: &[&str], tags: &Tags) {
        if tags.is_empty() {
            return;
        }
        for (index, resource) in resources.iter().enumerate() {
            let key = format!("TagSpecification.{}", index + 1);
            self.put(&format!("{key}.ResourceType"), resource);
            self.tags(&format!("{key}."), tags);
        }
    }
}

/// All but the unreserved characters of RFC 3986.
pub(crate) const RESERVED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Encodes a form value (WHATWG URL, "application/x-www-form-urlencoded"): RFC 3986's unreserved
/// characters stay, a space becomes `+`, and each other byte becomes `%` and two upper-case hex
/// digits. AWS accepts `%20` for a space as well, but its own clients send `+`.
pub(crate) fn encode(value: &str, into: &mut String) {
    into.push_str(&utf8_percent_encode(value, RESERVED).to_string().replace("%20", "+"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_form_is_what_the_reference_shows() {
        let mut form = Form::new("RunInstances", "2016-11-15");
        form.list("SecurityGroupId", ["sg-1", "sg-2"]);
        form.filters(&[Filter::new("tag:a b", ["x", "y+z"])]);
        form.tag_specifications(&["instance"], &[("Name".to_owned(), "ü&=".to_owned())].into());
        form.put_some("Nothing", None);
        let expected = "Action=RunInstances&Version=2016-11-15&SecurityGroupId.1=sg-1&\
                        SecurityGroupId.2=sg-2&Filter.1.Name=tag%3Aa+b&Filter.1.Value.1=x&Filter.\
                        1.Value.2=y%2Bz&TagSpecification.1.ResourceType=instance&TagSpecification.\
                        1.Tag.1.Key=Name&TagSpecification.1.Tag.1.Value=%C3%BC%26%3D";
        assert_eq!(std::str::from_utf8(form.as_bytes()), Ok(expected));
    }
}

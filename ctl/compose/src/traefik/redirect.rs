//! The forms of `redirectregex` that replace the beginning of an address, like
//! `^https?://www\.(.*)` by `https://${1}`.

use disco_model::network::public::PublicName;

/// A redirect that replaces `from` with `to` at the start of a URL's host and path.
pub(crate) struct Redirect {
    /// Whether `www.` may come before `from`.
    skips_www: bool,
    from: String,
    to: String,
}

impl Redirect {
    /// Parses a `redirectregex` that replaces a literal beginning of the URL and keeps the rest,
    /// like `^https?://www\.(.*)` with `https://${1}`. The host may also begin with an optional
    /// `www.`, written `(?:www\.)?`. Returns `None` for any other form.
    pub(crate) fn parse(regex: &str, replacement: &str) -> Option<Redirect> {
        let regex = regex
            .trim_start_matches('^')
            .trim_end_matches('$')
            .replace("\\.", ".")
            .replace("\\/", "/");
        let after_scheme =
            ["https?://", "https://"].iter().find_map(|scheme| regex.strip_prefix(scheme))?;
        let prefix = ["(.*)", "(.+)"].iter().find_map(|group| after_scheme.strip_suffix(group))?;
        let (from, has_optional_www) = match prefix.strip_prefix("(?:www.)?") {
            Some(after_www) => (after_www, true),
            None => (prefix, false),
        };

        let target = replacement.strip_prefix("https://")?;
        let to = ["${1}", "$1"].iter().find_map(|group| target.strip_suffix(group))?;

        let is_literal =
            from.chars().chain(to.chars()).all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
        is_literal.then(|| Redirect {
            skips_www: has_optional_www,
            from: from.into(),
            to: to.into(),
        })
    }

    /// Returns where the requests for `name`, a host with a path prefix, are redirected. That is
    /// `name` itself if the redirect does not match them. Returns `None` if it matches only some of
    /// them, or the target is not a valid name.
    pub(crate) fn target(&self, name: &PublicName) -> Option<PublicName> {
        let address = format!("{name}/");
        let address = match address.strip_prefix("www.") {
            Some(rest) if self.skips_www => rest,
            _ => address.as_str(),
        };
        match address.strip_prefix(&self.from) {
            Some(rest) => PublicName::parse(format!("{}{rest}", self.to).strip_suffix('/')?).ok(),
            None => (!self.from.starts_with(address)).then(|| name.clone()),
        }
    }
}

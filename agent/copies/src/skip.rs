//! Patterns of files that are not backed up.

/// Whether any of the patterns matches `path`. The path is relative to the top of the volume and
/// has no leading slash.
pub(crate) fn is_skipped(patterns: &[String], path: &[u8]) -> bool {
    let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or(path);
    patterns.iter().any(|pattern| match pattern.strip_prefix('/').unwrap_or(pattern) {
        top if top.contains('/') || top.len() < pattern.len() => matches(top.as_bytes(), path),
        anywhere => matches(anywhere.as_bytes(), name),
    })
}

/// Matches `text` against a pattern. `*` matches any number of characters and `?` matches one
/// character, but neither matches `/`.
fn matches(pattern: &[u8], text: &[u8]) -> bool {
    // `star` says where to resume after a mismatch: the position after the last `*` in the pattern,
    // and the first position in the text that this `*` has not matched yet.
    let mut star = None;
    let mut p = 0;
    let mut t = 0;
    while t < text.len() {
        match pattern.get(p) {
            Some(b'*') => {
                star = Some((p + 1, t));
                p += 1;
            }
            Some(b'?') if text[t] != b'/' => {
                // In UTF-8, the continuation bytes of a character begin with the bits 10.
                let further = text[t + 1..].iter().take_while(|byte| **byte & 0xc0 == 0x80).count();
                (p, t) = (p + 1, t + 1 + further);
            }
            Some(sign) if *sign == text[t] => (p, t) = (p + 1, t + 1),
            _ => match star {
                Some((after, covered)) if text[covered] != b'/' => {
                    star = Some((after, covered + 1));
                    (p, t) = (after, covered + 1);
                }
                _ => return false,
            },
        }
    }
    pattern[p..].iter().all(|sign| *sign == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_names_anywhere_and_paths_from_the_top() {
        for (pattern, matching, other) in [
            ("*.tmp", &["a.tmp", "x/y/.tmp"][..], &["a.tmp/b", "a.tmpx"][..]),
            ("cache", &["cache", "a/cache"], &["caches", "cache/a"]),
            ("/cache", &["cache"], &["a/cache"]),
            (
                "var/*/log?",
                &["var/a/log1"],
                &["var/log1", "var/a/b/log1", "x/var/a/log1", "var/a/log"],
            ),
            ("a*b*c", &["abc", "aXbXbYc"], &["abcd", "ac"]),
            ("K?se", &["Käse", "Kase"], &["Kse", "Kaese"]),
            ("*", &["a", "a/b"], &[]),
        ] {
            let patterns = [pattern.to_owned()];
            matching.iter().for_each(|path| {
                assert!(is_skipped(&patterns, path.as_bytes()), "{pattern} {path}")
            });
            other.iter().for_each(|path| {
                assert!(!is_skipped(&patterns, path.as_bytes()), "{pattern} {path}")
            });
        }
        assert!(!is_skipped(&[], b"a"));
    }
}

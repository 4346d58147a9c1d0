//! Serves the files of the web page, which are part of this program.
//!
//! `page/uplot` has unchanged files of the npm package `uplot`, whose version
//! `scripts/releasing/sbom` names.

use crate::web::{Answer, answer};
use hyper::http::{HeaderValue, StatusCode, header};

/// Pairs the name of each file of the folder `page` with its text.
macro_rules! files {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files![
    "chart.js",
    "cluster.js",
    "dom.js",
    "graphs.js",
    "header.js",
    "index.html",
    "logs.js",
    "main.js",
    "map.js",
    "project.js",
    "projects.js",
    "state.js",
    "style.css",
    "text.js",
    "uplot/uPlot.iife.min.js",
    "uplot/uPlot.min.css",
    "versions.js",
];

/// The Content Security Policy allows only the scripts and styles of `FILES`. No other answer of
/// this server has their content types, and `nosniff` makes the browser insist on these.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Answers with the file called `name`, if the page has one.
pub fn file(name: &str) -> Option<Answer> {
    let (_, content) = FILES.iter().find(|(known, _)| *known == name)?;
    let kind = match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    let mut file = answer(StatusCode::OK, kind, *content);
    file.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    Some(file)
}

#[cfg(test)]
mod tests {
    const STYLE: &str = include_str!("page/style.css");

    /// The relative luminance of a colour like `fff` or `1c1c28`, as WCAG 2 defines it.
    fn luminance(hex: &str) -> f64 {
        let width = hex.len() / 3;
        let channel = |at: usize| {
            let digits = hex[at * width..][..width].repeat(2 / width);
            let value = f64::from(u8::from_str_radix(&digits, 16).unwrap()) / 255.0;
            if value <= 0.04045 { value / 12.92 } else { ((value + 0.055) / 1.055).powf(2.4) }
        };
        0.2126 * channel(0) + 0.7152 * channel(1) + 0.0722 * channel(2)
    }

    #[test]
    fn each_text_colour_has_the_contrast_of_wcag_aa_in_both_themes() {
        let texts = "text dim accent good wait bad c0 c1 c2 c3 c4 c5";
        let themes = Vec::from_iter(STYLE.split(":root {").skip(1));
        assert_eq!(themes.len(), 2);

        for theme in themes {
            let of = |name: &str| {
                let (_, rest) = theme.split_once(&format!("--{name}: #")).unwrap();
                luminance(rest.split_once(';').unwrap().0) + 0.05
            };
            for text in texts.split(' ') {
                for background in ["back", "card", "soft", "bad-soft"] {
                    let ratio = of(text) / of(background);
                    assert!(ratio.max(1.0 / ratio) >= 4.5, "{text} on {background}: {ratio}");
                }
            }
        }
    }
}

//! Tests of `discod` that need root: containers, images, and namespaces for a certificate
//! authority.

mod certificates;
mod containers;
mod images;

//! A pointer for large values that are copied often and changed rarely.
//!
//! A service's spec is part of its record, of the order of each task, and of each status. With
//! hundreds of services, real copies would take most of a node's memory.

use alloc::sync::Arc;
use core::{
    fmt,
    ops::{Deref, DerefMut},
};
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

/// Behaves like a `Box<T>`, but its clones share the value until one of them is borrowed mutably
/// (copy on write). So compare before you assign, if a change is unlikely. It is encoded like `T`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct CowArc<T>(Arc<T>);

impl<T> From<T> for CowArc<T> {
    fn from(value: T) -> CowArc<T> {
        CowArc(Arc::new(value))
    }
}

impl<T> Deref for CowArc<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for CowArc<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<T> AsRef<T> for CowArc<T> {
    fn as_ref(&self) -> &T {
        &self.0
    }
}

impl<T: fmt::Debug> fmt::Debug for CowArc<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<C, T: Encode<C>> Encode<C> for CowArc<T> {
    fn encode<W: encode::Write>(
        &self,
        encoder: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        self.0.encode(encoder, context)
    }
}

impl<'b, C, T: Decode<'b, C>> Decode<'b, C> for CowArc<T> {
    fn decode(decoder: &mut Decoder<'b>, context: &mut C) -> Result<CowArc<T>, decode::Error> {
        T::decode(decoder, context).map(CowArc::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{base::codec, services::service::ServiceSpec};

    #[test]
    fn clones_share_a_value_until_one_of_them_changes() {
        let first = CowArc::from(ServiceSpec::default());
        let mut second = first.clone();
        assert!(core::ptr::eq(&*first, &*second));
        second.grace_ms += 1;
        assert_eq!(*first, ServiceSpec::default());
        assert_ne!(first, second);
    }

    #[test]
    fn it_is_encoded_like_its_value() {
        let bytes = codec::encode(&ServiceSpec::default());
        let shared = CowArc::from(ServiceSpec::default());
        assert_eq!(codec::encode(&shared), bytes);
        assert_eq!(codec::decode(&bytes), Ok(shared));
    }
}

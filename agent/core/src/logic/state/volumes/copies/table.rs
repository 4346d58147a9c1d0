//! A map with an index by volume number. A plan asks for the repositories of each volume several
//! times, so a search would make its time grow with the square of the number of devices.

use disco_model::volumes::{copies::Repository, volume::VolumeRecord};
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use std::{
    collections::{BTreeMap, btree_map},
    fmt,
    ops::{Deref, DerefMut},
    sync::OnceLock,
};

/// A record that belongs to one volume.
pub trait OfVolume {
    fn volume_number(&self) -> u64;
}

impl OfVolume for VolumeRecord {
    fn volume_number(&self) -> u64 {
        self.number
    }
}

impl OfVolume for Repository {
    fn volume_number(&self) -> u64 {
        self.volume
    }
}

/// Records that are read and stored as a plain map.
#[derive(Clone)]
pub struct VolumeTable<K, V> {
    by_key: BTreeMap<K, V>,
    /// A cached, sorted index. Every change to the table clears it.
    by_volume: OnceLock<Vec<(u64, K)>>,
}

impl<K: Clone + Ord, V: OfVolume> VolumeTable<K, V> {
    /// Returns the records of the volume with this number, in the order of their keys.
    pub(in crate::logic::state) fn of_volume(&self, volume: u64) -> impl Iterator<Item = (&K, &V)> {
        let index = self.by_volume.get_or_init(|| {
            let entries = self.by_key.iter().map(|(key, it)| (it.volume_number(), key.clone()));
            let mut index = Vec::from_iter(entries);
            index.sort_unstable();
            index
        });
        let start = index.partition_point(|(number, _)| *number < volume);
        let entries = index[start..].iter().take_while(move |(number, _)| *number == volume);
        entries.map(|(_, key)| (key, &self.by_key[key]))
    }
}

impl<K, V> From<BTreeMap<K, V>> for VolumeTable<K, V> {
    fn from(by_key: BTreeMap<K, V>) -> Self {
        VolumeTable { by_key, by_volume: OnceLock::new() }
    }
}

impl<K, V> Default for VolumeTable<K, V> {
    fn default() -> Self {
        BTreeMap::new().into()
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for VolumeTable<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        BTreeMap::from_iter(entries).into()
    }
}

impl<K, V> Deref for VolumeTable<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.by_key
    }
}

impl<K, V> DerefMut for VolumeTable<K, V> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.by_volume.take();
        &mut self.by_key
    }
}

impl<'a, K, V> IntoIterator for &'a VolumeTable<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = btree_map::Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut VolumeTable<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = btree_map::IterMut<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for VolumeTable<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.by_key == other.by_key
    }
}

impl<K: Eq, V: Eq> Eq for VolumeTable<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for VolumeTable<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.by_key.fmt(f)
    }
}

impl<C, K: Encode<C> + Ord, V: Encode<C>> Encode<C> for VolumeTable<K, V> {
    fn encode<W: encode::Write>(
        &self,
        encoder: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        self.by_key.encode(encoder, context)
    }
}

impl<'b, C, K: Decode<'b, C> + Ord, V: Decode<'b, C>> Decode<'b, C> for VolumeTable<K, V> {
    fn decode(decoder: &mut Decoder<'b>, context: &mut C) -> Result<Self, decode::Error> {
        decoder.decode_with::<C, BTreeMap<K, V>>(context).map(Self::from)
    }
}

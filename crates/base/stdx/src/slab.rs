//! A slab whose keys are never mistaken for an earlier tenant's: the key carries a generation.

/// Items in numbered places; a key is a place and the generation of its tenant.
pub struct Slab<T> {
    places: Vec<(u32, Option<T>)>,
    free: Vec<u32>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { places: Vec::new(), free: Vec::new() }
    }
}

fn split(key: u64) -> (usize, u32) {
    ((key & 0xffff_ffff) as usize, (key >> 32) as u32)
}

impl<T> Slab<T> {
    /// Adds an item and returns its key; zero is never a key.
    #[inline]
    pub fn insert(&mut self, item: T) -> u64 {
        let key = self.reserve();
        self.fill(key, item);
        key
    }

    /// Takes a key whose item may come later. [`Slab::fill`] or [`Slab::release`] must follow.
    pub fn reserve(&mut self) -> u64 {
        let place = self.free.pop().unwrap_or_else(|| {
            self.places.push((0, None));
            u32::try_from(self.places.len() - 1).expect("fewer than 2^32 items at once")
        });
        let (generation, tenant) = &mut self.places[place as usize];
        assert!(tenant.is_none(), "a free place has no tenant");
        *generation = generation.wrapping_add(1).max(1);
        u64::from(*generation) << 32 | u64::from(place)
    }

    /// Gives a reserved key its item.
    #[inline]
    pub fn fill(&mut self, key: u64, item: T) {
        *self.reserved(key) = Some(item);
    }

    /// Gives a reserved key back.
    pub fn release(&mut self, key: u64) {
        self.reserved(key);
        self.free.push(split(key).0 as u32);
    }

    #[inline]
    fn reserved(&mut self, key: u64) -> &mut Option<T> {
        let (place, generation) = split(key);
        let (current, tenant) = &mut self.places[place];
        assert!(*current == generation && tenant.is_none(), "the key is not reserved");
        tenant
    }

    /// The item of a key, unless it was removed.
    pub fn get(&self, key: u64) -> Option<&T> {
        let (place, generation) = split(key);
        self.places.get(place).filter(|(g, _)| *g == generation)?.1.as_ref()
    }

    /// As [`Slab::get`], to change.
    pub fn get_mut(&mut self, key: u64) -> Option<&mut T> {
        let (place, generation) = split(key);
        self.places.get_mut(place).filter(|(g, _)| *g == generation)?.1.as_mut()
    }

    /// Takes an item out.
    pub fn remove(&mut self, key: u64) -> Option<T> {
        let (place, generation) = split(key);
        let item = self.places.get_mut(place).filter(|(g, _)| *g == generation)?.1.take()?;
        self.free.push(place as u32);
        Some(item)
    }

    /// Keys and items in order of place: the same order in every run.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.places
            .iter()
            .enumerate()
            .filter_map(|(place, (g, item))| item.as_ref().map(|item| (u64::from(*g) << 32 | place as u64, item)))
    }

    /// The keys, in order of place.
    pub fn keys(&self) -> Vec<u64> {
        self.iter().map(|(key, _)| key).collect()
    }

    /// Reserved keys count too.
    pub fn len(&self) -> usize {
        self.places.len() - self.free.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::Slab;

    #[test]
    fn a_key_dies_with_its_tenant() {
        let mut slab = Slab::default();
        let a = slab.insert('a');
        assert_eq!(slab.remove(a), Some('a'));
        let b = slab.insert('b');
        assert!(slab.get(a).is_none() && slab.get(b) == Some(&'b') && !slab.is_empty() && a != 0);
    }
}

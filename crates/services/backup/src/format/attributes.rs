//! How a file, or the new files of a directory, were stored in their cluster.

use cairn_types::{FailureDomain, Redundancy, parse_size};
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::compression::{COMPRESSION, Compression};
use cairn_wire::mds::stripes::Encoding;

/// In the byte of the parity.
const COMPRESSED_BIT: u8 = 0x80;

/// The attributes that `cairn file show` shows, apart from the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageAttributes {
    /// With an encoding, the replicas of data that is not sealed yet.
    pub(crate) redundancy: Redundancy,
    pub(crate) encoding: Option<Encoding>,
    pub(crate) compression: Compression,
    pub(crate) domain: FailureDomain,
    pub(crate) tier: u8,
    /// Binary logarithm of the chunk size.
    pub(crate) chunk_shift: u8,
}

impl StorageAttributes {
    pub(crate) fn encode(self) -> [u8; 7] {
        let Self { redundancy, encoding, compression, domain, tier, chunk_shift } = self;
        let (data, parity) = encoding.map_or((0, 0), |it| (it.data, it.parity));
        let parity = if compression.is_on() { parity | COMPRESSED_BIT } else { parity };
        [redundancy.replicas(), redundancy.minimum(), data, parity, domain as u8, tier, chunk_shift]
    }

    pub(crate) fn decode([replicas, minimum, data, parity, domain, tier, chunk_shift]: [u8; 7]) -> Option<Self> {
        let redundancy = Redundancy::new(replicas, minimum).ok()?;
        let compression = Compression::when(parity & COMPRESSED_BIT != 0);
        let parity = parity & !COMPRESSED_BIT;
        let encoding = if (data, parity) == (0, 0) { None } else { Some(Encoding::new(data, parity).check().ok()?) };
        let domain = *FailureDomain::ALL.get(usize::from(domain))?;
        (u32::from(chunk_shift) < u64::BITS).then_some(Self {
            redundancy,
            encoding,
            compression,
            domain,
            tier,
            chunk_shift,
        })
    }

    /// Reads the attributes as the metadata servers send them.
    pub(crate) fn from_pairs(pairs: &[(String, String)]) -> Option<Self> {
        let value = |name: &str| pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
        Some(Self {
            redundancy: value("replicas")?.parse().ok()?,
            encoding: value("encoding").map(str::parse::<Encoding>).transpose().ok()?,
            compression: value(COMPRESSION).map_or(Ok(Compression::None), str::parse).ok()?,
            domain: value("failure-domain")?.parse().ok()?,
            tier: value("tier")?.parse().ok()?,
            chunk_shift: parse_size(value("chunk-size")?).ok()?.checked_ilog2()? as u8,
        })
    }

    /// The name and the value of its encoding, or else of its replicas.
    pub(crate) fn scheme(self) -> (&'static str, String) {
        self.encoding.map_or_else(|| ("replicas", self.redundancy.to_string()), |it| ("encoding", it.to_string()))
    }

    /// The attributes as the metadata servers take them.
    pub(crate) fn pairs(self) -> Vec<(String, String)> {
        let domain = ("failure-domain", self.domain.to_string());
        let tier = ("tier", self.tier.to_string());
        let all = [self.scheme(), domain, tier, ("chunk-size", (1_u64 << self.chunk_shift).to_string())];
        let compression = self.compression.is_on().then(|| (COMPRESSION, self.compression.to_string()));
        all.into_iter().chain(compression).map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// The same with the replicas, the failure domain and the tier of `settings`, where it has them.
    pub(crate) fn with(self, settings: &Settings) -> Self {
        Self {
            redundancy: settings.redundancy.unwrap_or(self.redundancy),
            encoding: self.encoding.filter(|_| settings.redundancy.is_none()),
            domain: settings.failure_domain.unwrap_or(self.domain),
            tier: settings.tier.unwrap_or(self.tier),
            ..self
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// `encoding=4+2 failure-domain=rack tier=1 chunk-size=8M`
    pub fn encoded() -> StorageAttributes {
        StorageAttributes::decode([3, 2, 4, 2, 2, 1, 23]).unwrap()
    }

    #[test]
    fn attributes_have_their_documented_bytes_and_impossible_ones_are_refused() {
        let words = Vec::from_iter(encoded().pairs().iter().map(|(name, value)| format!("{name}={value}")));
        assert_eq!(words, ["encoding=4+2", "failure-domain=rack", "tier=1", "chunk-size=8388608"]);
        for (index, byte) in [(0, 0), (1, 4), (2, 0), (4, 6), (6, 64)] {
            let mut bytes = encoded().encode();
            bytes[index] = byte;
            assert_eq!(StorageAttributes::decode(bytes), None, "{bytes:?}");
        }
    }

    #[test]
    fn compression_is_kept_with_replicas_and_with_an_encoding() {
        for bytes in [[3, 2, 0, 0x80, 1, 0, 26], [3, 2, 4, 0x82, 1, 0, 26]] {
            let decoded = StorageAttributes::decode(bytes).unwrap();
            assert!(decoded.pairs().contains(&("compression".into(), "zstd".into())));
            assert_eq!(decoded.encode(), bytes);
        }
    }

    #[test]
    fn replicas_replace_an_encoding_and_the_rest_stays() {
        let replicated = encoded().with(&Settings { redundancy: "2".parse().ok(), ..Settings::default() });
        assert_eq!(replicated.encode(), [2, 1, 0, 0, 2, 1, 23]);
        assert_eq!(StorageAttributes::from_pairs(&replicated.pairs()), Some(replicated));
        assert_eq!(encoded().with(&Settings::default()), encoded());
    }
}

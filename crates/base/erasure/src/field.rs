//! Arithmetic in GF(2^8) with the polynomial 0x11d and the generator 2, as in RAID 6. Addition is XOR.

const POLYNOMIAL: u16 = 0x11d;

/// Powers of the generator, twice over, so that a sum of two logarithms needs no reduction.
static POWERS: [u8; 510] = {
    let mut powers = [0; 510];
    let mut value = 1u16;
    let mut exponent = 0;
    while exponent < powers.len() {
        powers[exponent] = value as u8;
        value = if value & 0x80 == 0 { value << 1 } else { (value << 1) ^ POLYNOMIAL };
        exponent += 1;
    }
    powers
};

static LOGARITHMS: [u8; 256] = {
    let mut logarithms = [0; 256];
    let mut exponent = 0;
    while exponent < 255 {
        logarithms[POWERS[exponent] as usize] = exponent as u8;
        exponent += 1;
    }
    logarithms
};

fn logarithm(value: u8) -> usize {
    usize::from(LOGARITHMS[usize::from(value)])
}

pub(crate) fn multiply(a: u8, b: u8) -> u8 {
    if a == 0 || b == 0 { 0 } else { POWERS[logarithm(a) + logarithm(b)] }
}

pub(crate) fn inverse(value: u8) -> u8 {
    assert_ne!(value, 0, "zero has no inverse");
    POWERS[255 - logarithm(value)]
}

pub(crate) fn power_of_two(exponent: usize) -> u8 {
    POWERS[exponent % 255]
}

/// Adds `factor` times `source` to `target`.
pub(crate) fn add_scaled(target: &mut [u8], factor: u8, source: &[u8]) {
    target.iter_mut().zip(source).for_each(|(sum, value)| *sum ^= multiply(factor, *value));
}

/// Inverts a square matrix by Gauss-Jordan elimination. Returns `None` if it is singular.
pub(crate) fn invert(mut rows: Vec<Vec<u8>>) -> Option<Vec<Vec<u8>>> {
    let size = rows.len();
    for (index, row) in rows.iter_mut().enumerate() {
        row.extend((0..size).map(|column| u8::from(column == index)));
    }
    for column in 0..size {
        let found = (column..size).find(|row| rows[*row][column] != 0)?;
        rows.swap(column, found);
        let scale = inverse(rows[column][column]);
        let pivot: Vec<u8> = rows[column].iter().map(|value| multiply(*value, scale)).collect();
        for row in rows.iter_mut().filter(|row| row[column] != 0) {
            let factor = row[column];
            add_scaled(row, factor, &pivot);
        }
        rows[column] = pivot;
    }
    Some(rows.into_iter().map(|mut row| row.split_off(size)).collect())
}

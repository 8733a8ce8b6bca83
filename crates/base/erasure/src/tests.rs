use crate::kernel::Factor;
use crate::{Code, CodeError, Kernel, SHARDS_MAX, Transform, field};
use proptest::prelude::*;

/// Shift and add, which shares nothing with the tables.
fn slow_multiply(mut a: u8, b: u8) -> u8 {
    (0..8).fold(0, |sum, bit| {
        let term = if b >> bit & 1 == 1 { a } else { 0 };
        a = (a << 1) ^ if a & 0x80 == 0 { 0 } else { 0x1d };
        sum ^ term
    })
}

fn apply(transform: &Transform, inputs: &[&[u8]], count: usize) -> Vec<Vec<u8>> {
    let mut outputs = vec![vec![0xa5; inputs[0].len()]; count];
    transform.apply(inputs, &mut outputs.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>());
    outputs
}

#[test]
fn products_match_shift_and_add_in_every_form() {
    for a in 0..=255 {
        let selectors = Factor::new(a).affine.to_le_bytes();
        for b in 0..=255 {
            assert_eq!(field::multiply(a, b), slow_multiply(a, b));
            // GF2P8AFFINEQB as Intel's manual defines it, for processors that lack it.
            let affine = (0..8).fold(0, |bits, bit| bits | (((selectors[7 - bit] & b).count_ones() as u8 & 1) << bit));
            assert_eq!(affine, slow_multiply(a, b));
        }
    }
}

#[test]
fn the_stored_coefficients_do_not_change() {
    let rows = |parity| {
        let units: [&[u8]; 3] = [&[1, 0, 0], &[0, 1, 0], &[0, 0, 1]];
        apply(&Code::new(3, parity).unwrap().encoder(), &units, parity)
    };
    assert_eq!(rows(1), [[1, 1, 1]]);
    assert_eq!(rows(2), [[1, 1, 1], [1, 2, 4]]);
    assert_eq!(rows(3), [[1, 1, 1], [1, 2, 4], [1, 4, 16]]);
    assert_eq!(rows(4), [[0xf4, 0x8e, 0x01], [0x47, 0xa7, 0x7a], [0xa7, 0x47, 0xba], [0x7a, 0xba, 0x47]]);
}

/// Any M shards suffice if every square submatrix of the parity rows is invertible. A Cauchy matrix always has that
/// property, and the narrower codes are submatrices of this one.
#[test]
fn every_square_submatrix_of_the_power_rows_is_invertible() {
    let entry = |row: usize, column: usize| field::power_of_two(row * column);
    let is_invertible = |rows: &[usize], columns: &[usize]| {
        field::invert(rows.iter().map(|row| columns.iter().map(|column| entry(*row, *column)).collect()).collect())
            .is_some()
    };
    for a in 0..SHARDS_MAX {
        for b in 0..a {
            assert!([[0, 1], [0, 2], [1, 2]].iter().all(|rows| is_invertible(rows, &[a, b])), "{a} {b}");
            assert!((0..b).all(|c| is_invertible(&[0, 1, 2], &[a, b, c])), "{a} {b}");
        }
    }
}

#[test]
fn impossible_shapes_and_sources_are_refused() {
    for (data, parity) in [(0, 2), (30, 3), (1, usize::MAX)] {
        assert_eq!(Code::new(data, parity).unwrap_err(), CodeError::Shape);
    }
    for sources in [&[0, 1][..], &[0, 1, 1], &[0, 1, 5], &[0, 1, 2, 3]] {
        assert_eq!(Code::new(3, 2).unwrap().decoder(sources, &[2]).unwrap_err(), CodeError::Positions(3));
    }
}

#[test]
fn the_fastest_kernel_passes_its_self_test() {
    assert_eq!(Some(Kernel::fastest()), Kernel::supported().pop());
}

/// Data shards of any length, and all positions of their stripe in some order.
fn stripes() -> impl Strategy<Value = (Vec<Vec<u8>>, Vec<usize>)> {
    let shape = (1..=SHARDS_MAX).prop_flat_map(|data| (Just(data), 0..=SHARDS_MAX - data, 0..400usize, any::<bool>()));
    shape.prop_flat_map(|(data, parity, len, is_usual)| {
        let positions: Vec<usize> = (0..data + if is_usual { parity % 4 } else { parity }).collect();
        (prop::collection::vec(prop::collection::vec(any::<u8>(), len), data), Just(positions).prop_shuffle())
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn all_kernels_agree_and_any_m_shards_give_the_others((data, order) in stripes()) {
        let count = data.len();
        let parity = order.len() - data.len();
        let inputs: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
        let expected = apply(&Code::with_kernel(count, parity, Kernel::SCALAR).unwrap().encoder(), &inputs, parity);
        let shard = |position: &usize| data.iter().chain(&expected).nth(*position).unwrap().as_slice();
        let (sources, lost) = order.split_at(count);
        for kernel in Kernel::supported() {
            let code = Code::with_kernel(count, parity, kernel).unwrap();
            prop_assert_eq!(&apply(&code.encoder(), &inputs, parity), &expected, "{}", kernel.name());
            let left: Vec<&[u8]> = sources.iter().map(shard).collect();
            let decoded = apply(&code.decoder(sources, lost).unwrap(), &left, parity);
            prop_assert_eq!(decoded, lost.iter().map(shard).collect::<Vec<_>>(), "{}", kernel.name());
        }
    }
}

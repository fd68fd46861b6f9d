//! Random operation sequences: the store matches the model after every operation.

use lvol_core::testing::crash::run_whole;

use crate::support::{check_image, drawn, fail, seeds};

#[test]
#[ignore = "slow simulation"]
fn a_store_matches_the_model_after_every_operation() {
    for seed in seeds(60, 1000) {
        let (setup, program) = drawn(seed);
        if let Err(error) = run_whole(seed, &setup, &program, &check_image) {
            fail(seed, &error, &program, |program| run_whole(seed, &setup, program, &check_image));
        }
    }
}

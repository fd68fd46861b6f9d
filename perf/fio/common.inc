# Options that all job files include; see README.md.
# io_uring is the usual interface of modern applications. Direct I/O keeps the page cache out of the results.
ioengine=io_uring
direct=1
filename=${DEV}
# Use a fixed random seed, so that two runs access the same blocks.
randrepeat=1
norandommap=1
# Write data that cannot be compressed or deduplicated.
refill_buffers=1
group_reporting=1
percentile_list=50:90:99:99.9:99.99
# Exclude the first seconds, while TCP windows, caches and clock speeds settle.
ramp_time=5
runtime=30
time_based=1

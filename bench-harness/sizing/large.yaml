# Batches of 128 records of 1,000 B show the cost per byte.
name: large
rate: 64000
batch-size: 130000
linger: 1000
producers: 1

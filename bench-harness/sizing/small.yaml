# Batches of 2 records of 1,000 B show the cost per batch.
name: small
rate: 4000
batch-size: 2200
linger: 1000
producers: 1

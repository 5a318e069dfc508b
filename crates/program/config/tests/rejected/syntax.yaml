cluster: { name: shop
gossip:
	seeds: []

"""A replica's index from key hashes to offsets: its files (`runs`), and those of one partition (`index`)."""

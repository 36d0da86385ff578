cd /srv/training/invited || exit
exec env adpsgd-node up --name=a --listen=127.0.0.1:0 --http=127.0.0.1:0 --invite --auto train.py results

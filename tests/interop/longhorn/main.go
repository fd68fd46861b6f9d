// This command exposes Longhorn's backup library to the interoperability tests and to the benchmark.
//
//	longhorn list TARGET VOLUME
//	longhorn inspect BACKUP_URL
//	longhorn backup TARGET VOLUME NAME IMAGE [BASE_SNAPSHOT OFFSET:LENGTH...]
//	longhorn restore BACKUP_URL IMAGE
//	longhorn restore-image BACKING_IMAGE_URL IMAGE
//	longhorn delete BACKUP_URL
//	longhorn lock TARGET VOLUME backup|deletion
//
// Only vfs:// targets are supported. Results are printed as JSON. A backup uses lz4, and its snapshot is named
// snapshot-NAME. It is incremental if the volume's last backup was made from BASE_SNAPSHOT; the ranges then list the
// bytes that changed, in ascending order. Otherwise it reads the allocated parts of the image.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/longhorn/backupstore"
	"github.com/longhorn/backupstore/backupbackingimage"
	"github.com/longhorn/backupstore/types"
	_ "github.com/longhorn/backupstore/vfs"
	"github.com/sirupsen/logrus"
)

const (
	workers  = 8
	seekData = 3
)

// A transfer provides the image to a backup or a restore, and receives its result.
type transfer struct {
	image   *os.File
	size    int64
	base    string
	changed []string
	closed  atomic.Bool
	done    chan error
}

func (t *transfer) finish(err error) {
	select {
	case t.done <- err:
	default:
	}
}

func (t *transfer) HasSnapshot(id, _ string) bool  { return id == t.base }
func (t *transfer) OpenSnapshot(_, _ string) error { return nil }
func (t *transfer) Stop()                          {}
func (t *transfer) GetStopChan() chan struct{}     { return nil }

// The library closes the snapshot last, after it has released its lock.
func (t *transfer) CloseSnapshot(_, _ string) error {
	t.finish(nil)
	return nil
}

func (t *transfer) CompareSnapshot(_, base, _ string, blockSize int64) (*types.Mappings, error) {
	result := &types.Mappings{BlockSize: blockSize}
	add := func(offset int64) (next int64) {
		start := offset / blockSize * blockSize
		result.Mappings = append(result.Mappings, types.Mapping{Offset: start, Size: blockSize})
		return start + blockSize
	}
	next := int64(0)
	if base != "" {
		for _, text := range t.changed {
			var offset, length int64
			if _, err := fmt.Sscanf(text, "%d:%d", &offset, &length); err != nil {
				return nil, fmt.Errorf("range %q is not OFFSET:LENGTH: %w", text, err)
			}
			for next = max(next, offset); next < offset+length; {
				next = add(next)
			}
		}
		return result, nil
	}
	for {
		offset, err := t.image.Seek(next, seekData)
		if errors.Is(err, syscall.ENXIO) {
			return result, nil
		} else if err != nil {
			return nil, err
		}
		next = add(offset)
	}
}

func (t *transfer) ReadSnapshot(_, _ string, offset int64, data []byte) error {
	_, err := t.image.ReadAt(data, offset)
	return err
}

func (t *transfer) UpdateBackupStatus(_, _, _ string, _ int, _, failure string) error {
	if failure != "" {
		t.finish(errors.New(failure))
	}
	return nil
}

func (t *transfer) OpenVolumeDev(name string) (*os.File, string, error) {
	file, err := os.Create(name)
	return file, name, err
}

// CloseVolumeDev syncs the image, as Addax's export does.
func (t *transfer) CloseVolumeDev(file *os.File) error {
	t.closed.Store(true)
	return errors.Join(file.Sync(), file.Close())
}

// The status that follows the closing of the image is the last one.
func (t *transfer) UpdateRestoreStatus(_ string, _ int, err error) {
	if t.closed.Load() {
		t.finish(err)
	}
}

func backup(target, volume, name, path string, increment []string) (any, error) {
	image, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	info, err := image.Stat()
	if err != nil {
		return nil, err
	}
	t := &transfer{image: image, size: info.Size(), done: make(chan error, 1)}
	if len(increment) > 0 {
		t.base, t.changed = increment[0], increment[1:]
	}
	now := time.Now().UTC().Format(time.RFC3339)
	incremental, err := backupstore.CreateDeltaBlockBackup(name, &backupstore.DeltaBackupConfig{
		BackupName:      name,
		Volume:          &backupstore.Volume{Name: volume, Size: t.size, CreatedTime: now, CompressionMethod: "lz4", DataEngine: "v1"},
		Snapshot:        &backupstore.Snapshot{Name: "snapshot-" + name, CreatedTime: now},
		DestURL:         target,
		DeltaOps:        t,
		Labels:          map[string]string{},
		Parameters:      map[string]string{},
		ConcurrentLimit: workers,
	})
	if err != nil {
		return nil, err
	}
	return map[string]bool{"IsIncremental": incremental}, <-t.done
}

func restore(url, path string) error {
	// Longhorn's engine inspects first, because the library restores an unfinished backup as zeros.
	if _, err := backupstore.InspectBackup(url); err != nil {
		return err
	}
	_, volume, target, err := backupstore.DecodeBackupURL(url)
	if err != nil {
		return err
	}
	locks := func() int {
		found, _ := filepath.Glob(filepath.Join(target[len("vfs://"):], "backupstore/volumes/*/*", volume, "locks/*.lck"))
		return len(found)
	}
	others := locks()
	t := &transfer{done: make(chan error, 1)}
	config := &backupstore.DeltaRestoreConfig{BackupURL: url, DeltaOps: t, Filename: path, ConcurrentLimit: workers}
	if err := backupstore.RestoreDeltaBlockBackup(context.Background(), config); err != nil {
		return err
	}
	err = <-t.done
	// The library reports its result before it removes its lock.
	for deadline := time.Now().Add(30 * time.Second); locks() > others && time.Now().Before(deadline); {
		time.Sleep(time.Millisecond)
	}
	return err
}

// The restore of a backing image has ended when the reported bytes equal its size.
func (t *transfer) UpdateRestoreProgress(restored int, err error) {
	if err != nil || int64(restored) == t.size {
		t.finish(err)
	}
}

func restoreImage(url, path string) error {
	info, err := backupbackingimage.InspectBackupBackingImage(url)
	if err != nil {
		return err
	}
	t := &transfer{size: info.Size, done: make(chan error, 1)}
	config := &backupbackingimage.RestoreConfig{BackupURL: url, Filename: path, ConcurrentLimit: workers}
	if err := backupbackingimage.RestoreBackingImageBackup(config, t); err != nil {
		return err
	}
	return <-t.done
}

// hold takes a lock, prints a line, and keeps the lock until standard input ends.
func hold(target, volume, kind string) error {
	driver, err := backupstore.GetBackupStoreDriver(target)
	if err != nil {
		return err
	}
	lockType := backupstore.BACKUP_LOCK
	if kind == "deletion" {
		lockType = backupstore.DELETION_LOCK
	}
	lock, err := backupstore.New(driver, volume, lockType)
	if err != nil {
		return err
	}
	if err := lock.Lock(); err != nil {
		return err
	}
	fmt.Println(`"locked"`)
	_, err = io.ReadAll(os.Stdin)
	return errors.Join(err, lock.Unlock())
}

func run(args []string) (any, error) {
	switch n := len(args); {
	case n == 3 && args[0] == "list":
		return backupstore.List(args[2], args[1], false)
	case n == 2 && args[0] == "inspect":
		return backupstore.InspectBackup(args[1])
	case n >= 5 && args[0] == "backup":
		return backup(args[1], args[2], args[3], args[4], args[5:])
	case n == 3 && args[0] == "restore":
		return nil, restore(args[1], args[2])
	case n == 3 && args[0] == "restore-image":
		return nil, restoreImage(args[1], args[2])
	case n == 4 && args[0] == "lock":
		return nil, hold(args[1], args[2], args[3])
	case n == 2 && args[0] == "delete":
		return nil, backupstore.DeleteDeltaBlockBackup(args[1])
	}
	return nil, fmt.Errorf("invalid arguments %q; see the top of main.go", args)
}

func main() {
	logrus.SetLevel(logrus.WarnLevel)
	result, err := run(os.Args[1:])
	if err == nil {
		err = json.NewEncoder(os.Stdout).Encode(result)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// A stand-in for external-attacher, which is no Go module that could be required: it turns Kubernetes' VolumeAttachments into
// ControllerPublishVolume and ControllerUnpublishVolume, with the rights and the arguments that the chart gives the real one.
//
// It keeps nothing: every round begins with a list, and what fails is tried again in the next one.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"slices"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"github.com/kubernetes-csi/csi-lib-utils/accessmodes"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	storage "k8s.io/api/storage/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
)

const (
	driver    = "csi.addax.io"
	finalizer = "external-attacher/csi-addax-io"
)

type attacher struct {
	api    kubernetes.Interface
	driver csi.ControllerClient
}

func main() {
	address := pflag.String("csi-address", "", "the driver's socket")
	timeout := pflag.Duration("timeout", time.Minute, "of the work on one attachment")
	pflag.CommandLine.ParseErrorsAllowlist.UnknownFlags = true
	pflag.Parse()
	config, err := rest.InClusterConfig()
	if err != nil {
		log.Fatal(err)
	}
	connection, err := grpc.NewClient("unix://"+*address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	a := attacher{kubernetes.NewForConfigOrDie(config), csi.NewControllerClient(connection)}
	for range time.Tick(time.Second) {
		all, err := a.api.StorageV1().VolumeAttachments().List(context.Background(), meta.ListOptions{})
		if err != nil {
			log.Print(err)
			continue
		}
		for _, attachment := range all.Items {
			ctx, cancel := context.WithTimeout(context.Background(), *timeout)
			if err := a.follow(ctx, &attachment); err != nil {
				log.Printf("%s: %v", attachment.Name, err)
			}
			cancel()
		}
	}
}

func (a attacher) follow(ctx context.Context, attachment *storage.VolumeAttachment) error {
	isDeleted, name := attachment.DeletionTimestamp != nil, attachment.Spec.Source.PersistentVolumeName
	if attachment.Spec.Attacher != driver || name == nil || attachment.Status.Attached && !isDeleted {
		return nil
	}
	volume, err := a.api.CoreV1().PersistentVolumes().Get(ctx, *name, meta.GetOptions{})
	if err != nil {
		return err
	}
	node, err := a.api.StorageV1().CSINodes().Get(ctx, attachment.Spec.NodeName, meta.GetOptions{})
	if err != nil {
		return err
	}
	place := slices.IndexFunc(node.Spec.Drivers, func(d storage.CSINodeDriver) bool { return d.Name == driver })
	if place < 0 {
		return fmt.Errorf("the driver is not registered on %s", node.Name)
	}
	source, nodeID := volume.Spec.CSI, node.Spec.Drivers[place].NodeID
	// The volume is held too, or it could be gone when its handle is needed to unpublish it.
	hold := func(holds bool) error {
		key := "finalizers"
		if !holds {
			key = "$deleteFromPrimitiveList/finalizers"
		}
		patch := fmt.Appendf(nil, `{"metadata": {%q: [%q]}}`, key, finalizer)
		_, err := a.api.StorageV1().VolumeAttachments().Patch(ctx, attachment.Name, types.StrategicMergePatchType, patch, meta.PatchOptions{})
		if err == nil {
			_, err = a.api.CoreV1().PersistentVolumes().Patch(ctx, *name, types.StrategicMergePatchType, patch, meta.PatchOptions{})
		}
		return err
	}
	if isDeleted {
		request := &csi.ControllerUnpublishVolumeRequest{VolumeId: source.VolumeHandle, NodeId: nodeID}
		if _, err := a.driver.ControllerUnpublishVolume(ctx, request); err != nil {
			return err
		}
		return hold(false)
	}
	if err := hold(true); err != nil {
		return err
	}
	mode, err := accessmodes.ToCSIAccessMode(volume.Spec.AccessModes, true)
	if err != nil {
		return err
	}
	capability := &csi.VolumeCapability{AccessMode: &csi.VolumeCapability_AccessMode{Mode: mode}}
	if *volume.Spec.VolumeMode == "Block" {
		capability.AccessType = &csi.VolumeCapability_Block{Block: &csi.VolumeCapability_BlockVolume{}}
	} else {
		mount := &csi.VolumeCapability_MountVolume{FsType: source.FSType, MountFlags: volume.Spec.MountOptions}
		capability.AccessType = &csi.VolumeCapability_Mount{Mount: mount}
	}
	answer, err := a.driver.ControllerPublishVolume(ctx, &csi.ControllerPublishVolumeRequest{
		VolumeId: source.VolumeHandle, NodeId: nodeID, VolumeCapability: capability, VolumeContext: source.VolumeAttributes,
	})
	if err != nil {
		return err
	}
	status := storage.VolumeAttachmentStatus{Attached: true, AttachmentMetadata: answer.PublishContext}
	patch, err := json.Marshal(map[string]any{"status": status})
	if err == nil {
		_, err = a.api.StorageV1().VolumeAttachments().Patch(ctx, attachment.Name, types.MergePatchType, patch, meta.PatchOptions{}, "status")
	}
	return err
}
